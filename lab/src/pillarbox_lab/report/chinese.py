"""The lab's own sentences (of plans, reasons and timelines) in Chinese, by the English one."""

# ruff: noqa: RUF001 - full-width punctuation is what Chinese is written with

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from pillarbox_lab.consumers import WAYS
from pillarbox_lab.strategies import STRATEGIES

_PLANS: Final = {
    "S1 W3r": "没有中继：谁提交，谁发送。",
    "S1 B3": "发送时没有谁持有租约。",
    "S1 B4": "这里消息代理没有自己的事务，也就谈不上提交失败。",
    "S1 W1": "消息已在代理手里，收不回来；数据行却被回滚了。",
    "S1 W2": "它在 COMMIT 之前发送：等到数据库提交时，消息早已发出。",
    "S1 W3": "客户端报错，事务因此回滚；而消息其实已经进了代理。",
    "S1 B1": "事务随进程一同消失，消息却不会。",
    "S1 B2": "两边都有了。只有程序以为自己失败了，于是调用方会再试一次。",
    "S2 W1": "COMMIT 返回之前什么都没有发送，自然不会先被确认。",
    "S2 W2": "数据行还在，而“要通知别人”这件事只存在于已死进程的内存里。",
    "S2 W3": "两边都有了，程序却不知道。它若再发一次，别人就会听到两遍。",
    "S2 B1": "未提交的事务随进程结束，也什么都没有发送。",
    "S2 B2": "提交其实已经生效却抛出了错误，负责发送的那一行代码永远执行不到。",
    "S3 W2": "重试记在进程的内存里，而进程已经死了。",
    "S3 W3": "它把丢失的答复当成失败，于是再发一次；在代理看来，那是另一条消息。",
    "S3 B1": "未提交的事务随进程结束，钩子从未被调用。",
    "S3 B2": "提交其实已经生效却抛出了错误，它后面的钩子因此没有被调用。",
    "S4 B4": "Kafka 随后提交失败时，数据库的提交已经无法撤回。",
    "S4 W1": "Kafka 事务随数据库事务一起中止；只读已提交消息的读者什么也看不到。",
    "S4 W2": "数据行还在；Kafka 事务从未提交，到时限就被中止。",
    "S4 W3": "两边都有了：Kafka 的提交已经生效，丢的只是答复。",
    "S4 B1": "两边都没有提交，都随进程结束。",
    "S4 B2": "数据库提交其实已经生效却抛出了错误，Kafka 事务因此被中止。",
    "S5 W1": "事件是同一个事务里的一行，提交之后中继才看得见。",
    "S5 W2": "要通知的内容已随告警一起提交，中继不需要死去的进程再做任何事。",
    "S5 W3": "中继无从得知，只好再发一次：线路上两次，收件箱里一次。",
    "S5 W3 on rabbitmq": "中继无从得知，只好再发一次：线路上两次，收件箱里一次。每个键只有第一个事件已在途中。",
    "S5 W3r": "死去的中继所知道的都没了，下一个中继再发一次：线路上两次，收件箱里一次。",
    "S5 B1": "告警与事件一起随进程消失。",
    "S5 B2": "提交已经生效，不管有没有人知道；中继读到的正是已经生效的内容。",
    "S5 B3": "两个中继都会发送，因为前一个无从得知；只有后一个的结算算数。",
    "S6 W1": "日志里只有已提交的内容。",
    "S6 W2": "已提交的内容就在日志里，无论谁死了。",
    "S6d W3": "它的生产者是幂等的，而且从不放弃：代理认得出重发的消息，将其丢弃。",
    "S6d W3r": "下一个工作进程从上次保存的位点继续，把之后已经发过的全部再发一遍。",
    "S6d B3": "另一个工作进程从上次保存的位点接手任务；前一个醒来后，没有什么能阻止它继续运行。",
    "C0 W4": "已经执行却没有应答，于是再次投递，又执行一遍。",
    "C0 W4r": "两次投递都执行了，没有什么能表明它们是同一个事件。",
    "C1 W4": "再次投递时，一查就查到先前已提交的结果。",
    "C1 W4r": "双方都在对方提交之前去查，于是都查不到。",
    "C2 W4": "再次投递时，与效果一同提交的标记把它挡了回去。",
    "C2 W4r": "后者的标记要等前者的事务，前者一提交，后者就被拒绝。",
    "C2 W4r on sqlite": "SQLite 只容一个写入者：后者等到前者提交，便会看到标记。",
    "CA W4": "代理已拿到应答，不会再投递；而谁也没有执行过它。",
    "CA W4r": "一投递就应答的消息，不会再投递给第二个消费者。",
    "C3 W4": "死去进程的输出被中止；下一个进程的输出与位移一同提交。",
    "C3 W4r": "后者把前者隔离，前者的事务再也无法提交。",
    "C4 W4": "Kafka 能撤回自己的输出，却撤不回数据行和短信；下一个进程又做了一遍。",
    "C5 W4": "标记、数据行与输出一同提交，第二次投递不会再添加任何一样。",
    "S7 W1": "半消息随数据行一起回滚，没有消费者见过它。",
    "S7 W2": "代理向下一个进程回查，它查到数据行，于是提交消息。",
    "S7 W3": "客户端重发半消息并提交了后一条；回查又把前一条也提交了。",
    "S7 B1": "回查始终查不到数据行，半消息永远不会被提交。",
    "S7 B2": "程序无从得知，便让半消息悬而不决；回查会查到数据行。",
    "S7 B3": "应用停住期间，另一个实例接到回查并提交；随后前者也提交了一次。",
    "S7 B4": "半消息早已存下，回查补上了这次提交。",
    "S7 B5": "最后一次回查之后，代理把半消息移入系统主题，从此不再过问。",
}
"""Why a cell's plan is what it is, by way and window; what several say stands at the first."""

_REASONS: Final = {
    "SQLite is a file that the process itself writes: there is no answer that could be lost on the way.": (
        "SQLite 是进程自己直接写入的文件，没有会在途中丢失的答复。"
    ),
    "SQLite has no log to read; give --database.": "SQLite 没有可读的日志；请给出 --database。",
    "Debezium needs Kafka as the broker, and --debezium.": "Debezium 需要以 Kafka 为代理，并给出 --debezium。",
    "A connector's answers can only be lost on the way; give --kafka-via.": (
        "给连接器的答复只能在途中丢失；请给出 --kafka-via。"
    ),
    "Only Kafka has such a transaction; this run is on embedded.": "只有 Kafka 有这种事务；本次运行用的是内嵌日志。",
    "Only Kafka has such a transaction; this run is on rabbitmq.": "只有 Kafka 有这种事务；本次运行用的是 RabbitMQ。",
    "Only RocketMQ has half messages; give --rocketmq.": "只有 RocketMQ 有半消息；请给出 --rocketmq。",
    "The broker never asks the application: however long that is away, it is W2.": (
        "代理从不回查应用：无论应用离开多久，都与 W2 相同。"
    ),
}

_TIMELINES: Final = {
    "the connector sends": "连接器正在发送",
    "the broker has answered, no offset is stored": "代理已答复，位点尚未保存",
    "INSERT done, in an open transaction": "INSERT 已执行，事务尚未提交",
    "the broker has confirmed, the transaction is open": "代理已确认，事务尚未提交",
    "COMMIT has returned": "COMMIT 已返回",
    "COMMIT has returned, nothing is sent": "COMMIT 已返回，什么都还没发送",
    "the broker has confirmed": "代理已确认",
    "INSERT done and hook registered, in an open transaction": "INSERT 已执行，钩子已登记，事务尚未提交",
    "the hook after the commit begins, nothing is sent": "提交后的钩子开始执行，什么都还没发送",
    "sending has failed, the hook tries again": "发送失败，钩子再试一次",
    "INSERT done, sent within a Kafka transaction; both are open": (
        "INSERT 已执行，消息已在 Kafka 事务中发送；两个事务都未提交"
    ),
    "the database's COMMIT has returned, Kafka's is next": "数据库的 COMMIT 已返回，接下来轮到 Kafka",
    "Kafka's commit has returned, too": "Kafka 的提交也已返回",
    "alarm and event written, in an open transaction": "告警与事件都已写入，事务尚未提交",
    "COMMIT has returned: alarm and event stand": "COMMIT 已返回：告警与事件都已生效",
    "the broker's answer is there": "代理的答复到了",
    "the broker's answer to the commit is there": "代理对提交的答复到了",
    "the request ends with an error": "请求以错误告终",
    "the transaction with the event is about to commit": "带着事件的事务即将提交",
    "the transaction with the event has committed": "带着事件的事务已经提交",
    "the claim is committed, nothing is sent": "认领已提交，什么都还没发送",
    "the log has stored what was sent": "日志已存下所发送的消息",
    "the broker has answered, nothing is settled": "代理已答复，尚未结算",
    "settled and committed": "已结算并提交",
    "the request begins, nothing is sent": "请求开始，什么都还没发送",
    "half message stored, INSERT done; both are open": "半消息已存下，INSERT 已执行；两者都未提交",
    "the database's COMMIT has returned, the message's is next": "数据库的 COMMIT 已返回，接下来提交消息",
    "the message is committed, too": "消息也已提交",
    "the broker checks back": "代理发起回查",
    "the output is stored, in an open Kafka transaction": "输出已存下，Kafka 事务尚未提交",
    "output and offsets are committed": "输出与位移已一同提交",
    "the SMS is sent": "短信已发出",
    "received": "收到",
    "the effect is committed, nothing is acknowledged": "效果已提交，尚未应答",
    "acknowledged": "已应答",
    "looked whether it was done before, and it was not": "查过是否处理过：还没有",
    "received and acknowledged at once, nothing is done": "一收到就应答，工作还没有做",
    "the effect is committed": "效果已提交",
    "mark and effect written, nothing is committed": "标记与效果已写入，尚未提交",
    "mark and effect are committed, nothing is acknowledged": "标记与效果已提交，尚未应答",
}

_STRUCK: Final = {
    "SIGKILL": "SIGKILL",
    "SIGCONT": "SIGCONT",
    "SIGSTOP": "SIGSTOP",
    "an exception is raised": "抛出异常",
    "the answer is thrown away": "答复被丢弃",
    "its connection is cut": "它的连接被切断",
    "another producer takes the transactional id": "另一个生产者夺走了事务编号",
}

_WAYS: Final = {one.id: one for one in (*STRATEGIES, *WAYS)}
SAID: Final[Mapping[str, str]] = MappingProxyType(
    {_WAYS[key.split()[0]].plans[key.partition(" ")[2]].why: said for key, said in _PLANS.items()}
    | _REASONS
    | _TIMELINES
)
"""Sentences that are always the same."""

_LANES: Final = {
    "application": "应用",
    "relay": "中继",
    "consumer": "消费者",
    "database": "数据库",
    "broker": "消息代理",
}
_OUTCOMES: Final = {
    "ghost": "幽灵消息",
    "loss": "丢失",
    "duplicate": "重复发送",
    "applied twice": "重复生效",
    "not applied": "漏处理",
}
_CLAUSES: Final = {
    "The database has the row": "数据库里有这一行",
    "The database has no row": "数据库里没有这一行",
    "the broker holds nothing": "代理里什么也没有",
    "the outbox has nothing left to publish": "发件箱里没有什么会再去通知",
    "the event waits in the outbox and will be published when a relay runs": "它在发件箱里等着，中继一运行就会发出",
    "the event is a dead letter, which an operator can replay": "发件箱把它搁置在人看得见、可以重放的地方",
    "the outbox could not be read": "发件箱里是否还有它，不可见",
}

_Found = re.Match[str]
_PATTERNS: Final[tuple[tuple[str, Callable[[_Found], str | None]], ...]] = (
    (r"(.+) \((application|relay|consumer) (\d+)\)", lambda m: _about(m[1], f"（{_LANES[m[2]]} {m[3]}）")),
    (r"(application|relay|consumer) (\d+) ends: (.+)", lambda m: f"{_LANES[m[1]]} {m[2]} 结束：{m[3]}"),
    (r"SIGSTOP, for longer than its lease of ([\d.]+) s", lambda m: f"SIGSTOP，停得比它 {m[1]} 秒的租约更久"),
    (
        r"from here on the answers of the (database|broker) are lost",
        lambda m: f"从这里起，{_LANES[m[1]]}的答复都在途中丢失",
    ),
    (r"the link to the (database|broker) is cut", lambda m: f"通往{_LANES[m[1]]}的连接被切断"),
    (r"the link to the (database|broker) is whole again", lambda m: f"通往{_LANES[m[1]]}的连接恢复完好"),
    (r"(.+) \((\d+)\)", lambda m: _repeated(m[1], m[2])),
    (r"alarm row", lambda m: "告警行"),
    (r"outbox row", lambda m: "发件箱行"),
    (r"record (\S+)", lambda m: f"消息 {m[1]}"),
    (r"(\w+) of (\S+)", lambda m: f"{m[2]} 的 {m[1]}"),
)
_PARTS: Final[tuple[tuple[str, Callable[[_Found], str | None]], ...]] = (
    (r"the broker holds one record \((.+)\)", lambda m: f"代理里有一条消息（{m[1]}）"),
    (r"the broker holds (\d+) records \((.+)\)", lambda m: f"代理里有 {m[1]} 条消息（{m[2]}）"),
    (r"the broker could not be read \((.+)\)", lambda m: f"代理里有什么，不可见（{m[1]}）"),
    (r"(\S+) has not applied it", lambda m: f"{m[1]} 没有执行过"),
    (r"(\S+) applied it once", lambda m: f"{m[1]} 执行了一次"),
    (r"(\S+) applied it (?:twice|(\d+) times)", lambda m: f"{m[1]} 执行了 {m[2] or '2'} 次"),
)


def said_in_chinese(english: str) -> str | None:
    """The Chinese for a sentence of the lab's, or None."""
    if english in SAID:
        return SAID[english]
    if len(english) > 2_000:  # it may quote a server's error, and some patterns are applied recursively
        return None
    return _matched(_PATTERNS, english) or _verdict(english)


def _matched(patterns: tuple[tuple[str, Callable[[_Found], str | None]], ...], english: str) -> str | None:
    for pattern, chinese in patterns:
        if found := re.fullmatch(pattern, english):
            return chinese(found)
    return None


def _about(what: str, whom: str) -> str | None:
    known = _STRUCK.get(what) or _matched(_PATTERNS, what)
    return known and known + whom


def _repeated(what: str, times: str) -> str | None:
    known = SAID.get(what)
    return known and f"{known}（{times} 次）"


def _verdict(english: str) -> str | None:
    """A verdict's sentence: clauses, and perhaps what they amount to."""
    body, _, named = english.removesuffix(".").partition(": ")
    clauses = [_CLAUSES.get(one) or _matched(_PARTS, one) for one in body.split("; ")]
    outcomes = [_OUTCOMES.get(one) for one in named.split(", ")] if named else []
    if None in clauses or None in outcomes:
        return None
    tail = f"：{'、'.join(one for one in outcomes if one)}" if outcomes else ""
    return "；".join(one for one in clauses if one) + tail + "。"
