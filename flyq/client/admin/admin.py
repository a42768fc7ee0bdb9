"""The public admin API, which inherits the methods for each kind of resource."""

from flyq.client.admin.backups import BackupAdmin
from flyq.client.admin.cluster import ClusterAdmin
from flyq.client.admin.compaction import CompactionAdmin
from flyq.client.admin.dead_letters import DeadLetterAdmin
from flyq.client.admin.groups import GroupAdmin
from flyq.client.admin.indexes import IndexAdmin
from flyq.client.admin.log_level import LogLevelAdmin
from flyq.client.admin.partitions import PartitionAdmin
from flyq.client.admin.pauses import PauseAdmin
from flyq.client.admin.reassignments import ReassignmentAdmin
from flyq.client.admin.remote_store import RemoteStoreAdmin
from flyq.client.admin.security import SecurityAdmin
from flyq.client.admin.topics import TopicAdmin
from flyq.client.admin.transactions import TransactionAdmin


class Admin(
    GroupAdmin,
    PauseAdmin,
    DeadLetterAdmin,
    TopicAdmin,
    TransactionAdmin,
    ReassignmentAdmin,
    PartitionAdmin,
    ClusterAdmin,
    LogLevelAdmin,
    CompactionAdmin,
    IndexAdmin,
    RemoteStoreAdmin,
    SecurityAdmin,
    BackupAdmin,
):
    """Manages topics, groups, brokers and security. Get one from `client.admin`.

    A call on several resources attempts all of them before it raises the first error. Any call can also raise
    `NotAuthorized`, `BrokerUnreachable`, `RequestTimedOut`, `ConnectionLost` or `ClientClosed`. After a timeout or a
    lost connection a change may have been applied, so check before repeating it.
    """
