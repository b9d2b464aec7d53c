"""Every check, in the order of the checklists. A new one is a file, a line here and a section in docs/doctor.md."""

from typing import Final

from pillarbox.doctor.checks.acknowledged import acknowledged
from pillarbox.doctor.checks.auto_increment import auto_increment
from pillarbox.doctor.checks.backlog import backlog
from pillarbox.doctor.checks.claim import claim
from pillarbox.doctor.checks.clocks import clocks
from pillarbox.doctor.checks.connections import connections
from pillarbox.doctor.checks.dead_letters import dead_letters
from pillarbox.doctor.checks.direct_sends import direct_sends
from pillarbox.doctor.checks.durable_commits import durable_commits
from pillarbox.doctor.checks.fault_tests import fault_tests
from pillarbox.doctor.checks.fence import fence
from pillarbox.doctor.checks.idle_locks import idle_locks
from pillarbox.doctor.checks.inbox_in_use import inbox_in_use
from pillarbox.doctor.checks.indexes import indexes
from pillarbox.doctor.checks.kafka_topics import kafka_topics
from pillarbox.doctor.checks.late_flush import late_flush
from pillarbox.doctor.checks.leases import leases
from pillarbox.doctor.checks.least_rights import least_rights
from pillarbox.doctor.checks.mark_and_effect import mark_and_effect
from pillarbox.doctor.checks.no_implicit_commit import no_implicit_commit
from pillarbox.doctor.checks.one_transaction import one_transaction
from pillarbox.doctor.checks.outside_effects import outside_effects
from pillarbox.doctor.checks.pruning import pruning
from pillarbox.doctor.checks.quorum_queues import quorum_queues
from pillarbox.doctor.checks.relays import relays
from pillarbox.doctor.checks.replicas import replicas
from pillarbox.doctor.checks.retry import retry
from pillarbox.doctor.checks.sequence_cache import sequence_cache
from pillarbox.doctor.checks.small_transactions import small_transactions
from pillarbox.doctor.checks.stable_id import stable_id
from pillarbox.doctor.checks.unique_mark import unique_mark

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
