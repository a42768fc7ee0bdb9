"""Limits and their reasons. Sizes are in bytes and times in milliseconds."""

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

# -- protocol ---------------------------------------------------------------------------------------------
MAX_METADATA = 256 * KIB
"""Request metadata after the connection has a principal: strict CBOR of that size costs at most about 20 MiB."""
MAX_METADATA_UNAUTHENTICATED = 64 * KIB
"""The same before authentication: a stranger gets a quarter."""
MAX_RESPONSE_METADATA = 4 * MIB
"""What a client takes from a broker: a page of a topic with the most partitions has about 1 MiB."""
MAX_PAYLOAD = 32 * MIB
"""One request's record batches; a larger frame is refused from its header, before any allocation."""
MAX_PARTITIONS_PER_REQUEST = 2_000
"""Bounds the work that one request can ask for on the event loop."""
MAX_TOPICS_PER_REQUEST = 1_000
"""The same for requests that name topics."""
MAX_CBOR_DEPTH = 12
"""Deepest message is 7; a bound stops recursion in the decoder."""
MAX_PIPELINED_REQUESTS = 256
"""Requests of one connection under way at once; the socket is not read beyond that."""
MAX_CONNECTIONS = 10_000
"""File descriptors and about 10 KiB each."""
CONNECTION_BYTE_BUDGET = 40 * MIB
"""Sum of all requests of a broker that are unfinished or under way; beyond it connections are read no further and
large frames wait their turn. With the next limit it keeps what strangers can make a broker hold under 64 MiB."""
UNSENT_BYTE_BUDGET = 12 * MIB
"""Sum of answers that peers have not taken yet; near it fetch answers get smaller, down to one batch."""
WRITE_BUFFER_HIGH = 256 * KIB
"""A connection whose peer does not read is served no further when that much waits to be sent."""
HELLO_TIMEOUT_MS = 10_000
"""A connection must have sent its first whole frame by then: a slow stranger holds nothing for ever."""
MAX_HANDSHAKES = 256
"""TLS handshakes of a port under way, some 40 KiB each; the oldest makes room for another one, so that whoever only
opens connections keeps nobody out for long."""
HANDSHAKES_PER_SECOND = 200
"""A connection over TLS takes the event loop nearly a millisecond before anybody has logged in; the rest of the time
belongs to those who are connected. More of them wait in the kernel."""
HANDSHAKE_SHARE = 0.2
"""Of the event loop's time, at most. It makes them fewer where the machine wants long keys: an exchange on P-384 takes
six times as long as one on P-256."""
HANDSHAKE_TIMEOUT_MS = 10_000
"""A stranger who does not come to the end of his handshake is cut off."""
GOODBYE_TIMEOUT_MS = 3_000
"""A broker that stops waits that long for a client to take its last answer and, over TLS, to say goodbye: one that
hangs does neither."""
FRAME_TIMEOUT_MS = 60_000
"""A frame that has begun must be complete by then."""
MEMORY_TIMEOUT_MS = 25_000
"""A frame that has waited that long for memory is refused: a client hears so before it takes the broker for dead, after
30 s of silence."""
STALL_TIMEOUT_MS = 10_000
"""A frame that has begun must not pause longer than that, nor may a peer leave its answers unread for longer than six
times that: what they hold is wanted by others."""
CROWDED_STALL_MS = 1_000
"""What is left of that for a frame that holds much memory, once others have waited a whole stall timeout for some: who
was in line had that time to send, and its bytes are in the socket's buffer."""

# -- records ----------------------------------------------------------------------------------------------
MAX_BATCH_BYTES = 32 * MIB - KIB
"""No batch, not even by configuration, may be larger: one read must fit in memory many times."""
MAX_RECORDS_PER_BATCH = 1_000_000
"""Bounds the work of one decode."""
MAX_DECOMPRESSED_BYTES = 256 * MIB
"""What one batch body may inflate to: bounded before it is allocated."""
MAX_HEADER_PAIRS_PER_BATCH = 1_000_000
"""A header of three bytes takes some 200 in memory; a reader refuses more before it makes any."""
MAX_HEADERS_PER_RECORD = 1_000
"""Headers are for tracing and routing, not for payload."""

# -- storage ----------------------------------------------------------------------------------------------
MAX_SEGMENT_BYTES = GIB
"""Positions in an index are 4 bytes; a GiB keeps recovery of the active segment near a second."""
MIN_SEGMENT_BYTES = 4 * KIB
"""Below that every batch would be a segment."""
MAX_OPEN_SEGMENT_FILES = 512
"""Sealed segments whose file stays open, over all logs of a broker; the rest are opened when read."""
MAX_FETCH_BYTES = 16 * MIB
"""One fetch answer."""
MAX_LOOKUP_HITS = 1_000
"""Records of one answer to a look-up."""
MAX_LOOKUP_BYTES = 8 * MIB
"""Batches of one answer to a look-up; one batch may be more."""
MAX_LOOKUP_VALUE = 32 * KIB
"""A value that is looked up must fit a request."""
MAX_LOOKUP_SCAN_BYTES = 32 * MIB
"""What one look-up reads of a log before it says where to go on."""
LEAST_COMPACTION_KEY_BYTES = 32 * MIB
"""The keys of any one batch fit into a compaction's table of that size."""

# -- producers --------------------------------------------------------------------------------------------
MAX_PRODUCERS_PER_PARTITION = 10_000
"""Producer ids that a partition's leader remembers at once: about 400 bytes each (P2)."""
MAX_EVICTED_PAGES = 20_000
"""Pages of 512 consecutive ids in which a partition records evicted producers: ten million ids a day. With the
producers' state they fit in one message between brokers."""
PRODUCER_NUMBER_BITS = 38
"""Low bits of a producer id that are allocated consecutively; the 24 bits above identify the owner. Ten thousand new
producers a second use them up in a year."""
PRODUCER_EXPIRY_MS = 24 * 60 * 60 * 1000
"""A producer that wrote nothing into a partition for that long is forgotten there (P4)."""
MAX_IDEMPOTENT_DELIVERY_MS = PRODUCER_EXPIRY_MS // 10
"""Longest delivery timeout of an idempotent producer: nothing it may still retry is ever forgotten (P4)."""
PRODUCER_ID_BLOCK = 1_000
"""Producer ids that a broker takes from the metadata at a time."""

# -- metadata ---------------------------------------------------------------------------------------------
MAX_TOPIC_NAME = 249
"""With "-", a partition number and a suffix the folder name stays under the 255 bytes of common filesystems."""
MAX_PARTITIONS_PER_TOPIC = 10_000
"""A topic's metadata must fit a page of an answer."""
MAX_COMMAND_BYTES = MIB
"""One metadata command; well below a Raft batch."""
MAX_PARTITIONS_PER_CLUSTER = 100_000
"""Every broker holds the whole image in memory, about 0.5 KiB a partition, and snapshots it in one piece."""
MAX_BROKERS = 5
"""Brokers are fixed at cluster init: 1, 3 or 5 (REPLICATION, scope)."""
MAX_CONFIG_VALUE = 1_000
"""Characters of one configuration value inside a command."""

# -- security ---------------------------------------------------------------------------------------------
MAX_USER_NAME = 128
"""Names are in every rule, log line and forwarded request."""
MAX_ACL_PATTERN = 1_020
"""A group id in which every byte is written as four characters."""
MAX_USERS = 10_000
"""All of them, the tokens, rules and quotas too, are in the metadata of every broker."""
MAX_TOKENS = 10_000
MAX_ACLS = 10_000
"""They are sorted by principal anew when one changes, on the event loop: a few milliseconds."""
MAX_ACLS_PER_COMMAND = 1_000
MAX_QUOTAS = 10_000

# -- groups -----------------------------------------------------------------------------------------------
MAX_GROUP_ID = 255
"""Bytes of any kind."""
MAX_MEMBER_ID = 64
"""Bytes; clients make 16 random ones."""
MAX_INSTANCE_ID = 255
"""Bytes of a static member's name."""
MAX_GROUPS_PER_REQUEST = 1_000
"""Groups that one request names."""
MAX_GROUP_MEMBERS = 1_000
"""A group's assignment is computed in one go; more consumers than that share no topic's partitions sensibly."""
MAX_SUBSCRIBED_TOPICS = 256
"""Topics of one member."""
MAX_ASSIGNED_PARTITIONS = 20_000
"""Partitions of one member: a heartbeat that names them all fits a request."""
MAX_OFFSET_METADATA = 1_024
"""Bytes that a client may keep beside a committed offset."""
MAX_COMMIT_ENTRIES = 5_000
"""Offsets of one command, of all its groups together."""
MAX_OFFSETS_PARTITIONS = 64
"""Of `__consumer_offsets`; 16 by default, fixed when it is made (O5)."""
MAX_OFFSETS_PARTITION_BYTES = 16 * MIB
"""What groups, members and offsets of one partition of it may cost in memory, counted generously: one batch can hold
the tombstones of all."""
MAX_OFFSETS_EPOCHS = 1_000
"""Leader epochs that one partition of it remembers; the oldest run into the next."""
MAX_OFFSETS_TOMBSTONES = 50_000
"""Tombstones that one partition of it keeps in the metadata; beyond it the oldest expire early."""

# -- raft -------------------------------------------------------------------------------------------------
MAX_PENDING_PROPOSAL_BYTES = 16 * MIB
"""Proposals under way on one node, with PROPOSAL_OVERHEAD each; beyond it `propose` answers BrokerBusy (RF13)."""
PROPOSAL_OVERHEAD = 512
"""What a waiting proposal costs beside its command's bytes."""
MAX_GROUP_BYTES = 4 * MIB
"""One fdatasync of the journal covers at most about that many bytes of commands."""
JOURNAL_SNAPSHOT_BYTES = 8 * MIB
"""A snapshot is taken, and the journal rewritten, when the journal has grown by that much."""
MAX_JOURNAL_BYTES = GIB
"""A larger journal is refused at start: it would be read into memory."""
MAX_SNAPSHOT_BYTES = GIB
"""The same for a snapshot."""
MAX_CLUSTER_ID = 64
"""Bytes of a cluster's id in the headers of files."""
RAFT_DISK_MARGIN = MIB
"""Free bytes that must remain beside a group or snapshot about to be written (full disks are refused up front)."""

# -- raft transport ---------------------------------------------------------------------------------------
MAX_NODE_ID = 2**31 - 1
"""Node ids are 32-bit in metadata."""
RAFT_HANDSHAKE_TIMEOUT_MS = 5_000
"""TLS must be through by then, and the hello within as much again (RF15)."""
RAFT_LINK_TIMEOUT_MS = 3_500
"""A link from which nothing came for that long is dead; more than the longest election timeout."""
RAFT_LINK_IDLE_MS = 500
"""A side that sent nothing for that long sends a heartbeat, so that an idle link is known to be alive."""
MAX_RAFT_STRANGERS = 32
"""Connections that have not shown who they are; each costs about 40 KiB. When full the oldest gives way."""
MAX_RAFT_HELLO = 1_024
"""Bytes of a hello frame: all that is read before the peer has been accepted."""
MAX_RAFT_UNSENT = 16 * MIB
"""Bytes that wait to be sent to one peer, twice the window; more is dropped, as a network would."""
RAFT_BATCH_BYTES = 2 * MIB
"""Commands of one append message; the largest command is half of it (RF13)."""
RAFT_BATCH_ENTRIES = 4096
"""Entries of one append message: bounds the work of one decode."""
RAFT_WINDOW_BYTES = 8 * MIB
"""Entries sent to one peer and not yet received there."""
RAFT_CHUNK_BYTES = 512 * KIB
"""One piece of a snapshot on its way to a peer (RF9)."""
MAX_RAFT_MESSAGE = 4 * MIB
"""One encoded message between nodes: a full append and its overhead, refused beyond that before it is parsed."""
MAX_RAFT_FRAME = MAX_RAFT_MESSAGE + 1
"""With the byte that says what it is."""
RAFT_TAIL_BYTES = 4 * MIB
"""Entries kept in memory behind a snapshot, so that a peer that is a little behind needs no snapshot."""
MAX_UNDURABLE_BYTES = 64 * MIB
"""Entries that a node has taken and its disk has not: beyond it no more are taken."""

# -- between brokers --------------------------------------------------------------------------------------
MAX_PEER_HEAD = 5 * MIB
"""Metadata of one message: a whole answer to a client, and who asked."""
MAX_PEER_PAYLOAD = MAX_PAYLOAD + 4 * MIB
"""Payload of one message: a client's whole request, or a batch as large as it may be and what is known of all producers
before it (F6)."""
MAX_PEER_UNSENT = 64 * MIB
"""Bytes that wait to be sent to one broker; more frames are dropped, as a network would, and calls are refused."""
MAX_PEER_CALLS = 4_096
"""Calls to one broker that have no answer, and as many that one broker serves another."""
MAX_PEER_CALL_BYTES = 64 * MIB
"""Bytes of those calls; one alone may have more."""
