"""Every check, in the order of the checklists. A new one is a file, a line here and a section in docs/doctor.md."""

from typing import Final

from .acknowledged import acknowledged
from .auto_increment import auto_increment
from .backlog import backlog
from .claim import claim
from .clocks import clocks
from .connections import connections
from .dead_letters import dead_letters
from .direct_sends import direct_sends
from .durable_commits import durable_commits
from .fault_tests import fault_tests
from .fence import fence
from .idle_locks import idle_locks
from .inbox_in_use import inbox_in_use
from .indexes import indexes
from .kafka_topics import kafka_topics
from .late_flush import late_flush
from .leases import leases
from .least_rights import least_rights
from .mark_and_effect import mark_and_effect
from .no_implicit_commit import no_implicit_commit
from .one_transaction import one_transaction
from .outside_effects import outside_effects
from .pruning import pruning
from .quorum_queues import quorum_queues
from .relays import relays
from .replicas import replicas
from .retry import retry
from .sequence_cache import sequence_cache
from .small_transactions import small_transactions
from .stable_id import stable_id
from .unique_mark import unique_mark

CHECKS: Final = (
    one_transaction,
    small_transactions,
    no_implicit_commit,
    fault_tests,
    acknowledged,
    kafka_topics,
    stable_id,
    indexes,
    claim,
    relays,
    idle_locks,
    leases,
    fence,
    connections,
    inbox_in_use,
    retry,
    pruning,
    dead_letters,
    unique_mark,
    late_flush,
    mark_and_effect,
    outside_effects,
    direct_sends,
    quorum_queues,
    backlog,
    durable_commits,
    replicas,
    sequence_cache,
    auto_increment,
    clocks,
    least_rights,
)
