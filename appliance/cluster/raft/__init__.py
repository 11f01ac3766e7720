"""Byzantine fault tolerant Raft: leader election, log replication, membership changes and snapshots.

The package is sans-I/O, in the style of etcd-io/raft: it has no socket, file, clock, thread, logger or global state.
The caller feeds ``Raft.step`` and ``Raft.tick``, and executes each ``Ready``. The protocol has had no external review.
docs/internals/consensus.md has the details.

References
----------
- Raft paper: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (extended version, 2014).
- Raft thesis: Ongaro, "Consensus: Bridging Theory and Practice" (2014).
- PBFT: Castro and Liskov, "Practical Byzantine Fault Tolerance" (1999).

Terms, elections, the log, snapshots and single-server membership changes follow Raft. Commitment follows PBFT.

Model
-----
In BFT mode, f = (n - 1) // 3 of n voters may be Byzantine; otherwise f = 0. A quorum is (n + f) // 2 + 1 voters, so any
two quorums share a correct one. Votes are signed, and a *quorum certificate* (QC) is a vote with the signatures of a
quorum. A *log point* is a term, an index and a hash over all entries up to that index, so it identifies one history.

Phases
------
The string in parentheses is the ``Vote.kind`` on the wire.

1. Pre-vote (``trial``; Raft thesis, 9.6). A node whose election timeout expires asks whether it could win the next
   term. Only a QC moves nodes to that term.
2. Election (``vote``; Raft paper, 5.2). A QC elects the candidate. Nodes follow only a leader that presents it.
3. Replication (Raft paper, 5.3). ``AppendEntries`` serves as PBFT's pre-prepare.
4. Prepare (``held``). A voter validates the entries, and signs the log point that the leader names. With a QC the
   point is *prepared*: every later leader must have it in its log.
5. Commit (``sure``). A voter signs that it has stored the prepare QC. A QC commits the log up to that point.

Deviations from Raft
--------------------
- Commitment has two signed phases. With one, a Byzantine leader could send different entries to two halves of the
  cluster, and the next leader could overwrite a committed entry.
- The election restriction (Raft paper, 5.4.1) compares prepared points, because a Byzantine node can claim any log.
  Logs are compared only while nothing is prepared. The latest prepared point and its entries are stored outside the
  log, because a later leader may overwrite them before it has prepared anything.
- A new leader truncates its log after the prepared point. The rest is uncommitted, and may never gather a quorum.
- The consistency check of ``AppendEntries`` includes the hash, because a Byzantine leader can issue two entries with
  the same term and index. A follower abandons a leader that overwrites entries within its term.
- Terms increase one at a time, and only with a QC, so that no single node can inflate them. A node that entered a later
  term in a failed election can't sign for the leader, and sends its pre-vote QC to request a leadership transfer.
- A node grants pre-votes to one candidate at a time, to avoid split votes. Safety does not depend on this.
- A candidate retransmits its requests with exponential backoff, because a connection may drop them.
- The leader's lease is the time in which its followers deny votes to other candidates (Raft thesis, 4.2.3). It ends
  after twice the time at which a leader must resign (``period_s``), or when the application sees no progress, so that a
  leader can't stay in office by heartbeats alone. Elections prefer the node that has led least often, so that
  leadership rotates.
- A membership change takes effect when it is committed, by the previous voters, so that a chain of QCs leads from the
  first membership to the current one. It waits for the first commit of the term (Ongaro, raft-dev, 10 July 2015).
- A follower fetches snapshots, and installs one only if f + 1 voters return the same, so that one source is correct.
- Nodes track each other's prepared points to detect amnesia faults (the loss of durable state), because operators erase
  or restore disks.
- A leader sends heartbeats while it writes to disk, so that a slow disk causes no election.
- The commit index alone is not fsynced, because a leader recovers it.
- Release 0.1 ran Raft without signatures. Its entries are *unchained* (not covered by the hash chain), and its terms
  have no QC.

Deviations from PBFT
--------------------
- Votes go to the leader, which broadcasts the QC, so the number of messages is linear in n.
- Elections replace the view change and its fixed order of primaries, because the protocol keeps Raft's terms.
- A vote covers a prefix of the log instead of one request, so one QC commits a batch.

Modules
-------
core                 ``Raft``, the entry point
ready                ``Ready``, the output, and the order in which to execute it
messages             entries, votes, messages and their encoding
roles                transitions between follower, candidate and leader
election             counting and granting votes and pre-votes
timers               the election timeout and the leader's lease
leader, follower     replication; on the leader also commitment, CheckQuorum and leadership transfer
validator_interface  the interface to the validator (``appliance.federation.validation``)
log, hash_chain      the in-memory log and its log points
hard_state           the persistent state besides the log
quorum_certificates  collecting and verifying QCs
certified_state      the prepared point, and the rules for signing across membership changes
membership           voters, learners and quorum sizes
snapshot             snapshots and log compaction
snapshot_fetch       fetching and comparing snapshots
fault_detection      detection of equivocation and amnesia faults
disaster_recovery    forcing a new cluster after a permanent loss of quorum
"""
