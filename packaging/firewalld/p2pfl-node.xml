<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>p2pfl-node</short>
  <description>A node of a federated learning cluster. It communicates with the other members over mutual TLS (TCP 7000). Open the port to them only.</description>
  <port protocol="tcp" port="7000"/>
</service>
