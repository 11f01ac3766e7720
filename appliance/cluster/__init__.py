"""The mesh between the nodes, leader election and log replication with Raft, certificates, and encryption."""
