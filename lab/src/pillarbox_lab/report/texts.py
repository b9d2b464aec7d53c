"""Every word of the report, in English and in Chinese side by side."""

# ruff: noqa: RUF001 - full-width punctuation is what Chinese is written with

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Generic, NamedTuple, TypeVar

from pillarbox.errors import ConfigError
from pillarbox_lab.consumers import WAYS
from pillarbox_lab.model import Actor, Outcome
from pillarbox_lab.report.chinese import said_in_chinese
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.windows import WINDOWS

T = TypeVar("T")
K = TypeVar("K")

LANGUAGES: Final = ("en", "zh")


class Named(NamedTuple):
    """A window, strategy or way of consuming: a few words, and one sentence for who has never heard of it."""

    name: str
    sentence: str


class Said(Generic[T]):
    """One thing in every language. Read from a :class:`Texts`, it is in that one's."""

    def __init__(self, *by_language: T) -> None:
        self._by_language = dict(zip(LANGUAGES, by_language, strict=True))

    def __get__(self, texts: Texts, _: type[Texts]) -> T:
        return self._by_language[texts.code]


def by_key(rows: Mapping[K, tuple[T, T]]) -> Said[Mapping[K, T]]:
    """The same for several things under their keys."""
    return Said({key: en for key, (en, _) in rows.items()}, {key: zh for key, (_, zh) in rows.items()})


def each(**rows: tuple[str, str]) -> Said[Mapping[str, str]]:
    """The same where the keys are words."""
    return by_key(rows)


def _capitalised(text: str) -> str:
    return text[0].upper() + text[1:]


def _named_in_chinese(**rows: str) -> Mapping[str, Named]:
    """What has a name and, behind a colon, its sentence."""
    return {key: Named(*text.split(": ", 1)) for key, text in rows.items()}


_OUTCOMES: Final = {
    Outcome.GHOST: ("ghost", "幽灵消息"),
    Outcome.LOSS: ("loss", "丢失"),
    Outcome.DUPLICATE: ("duplicate", "重复发送"),
    Outcome.APPLIED_TWICE: ("applied twice", "重复生效"),
    Outcome.NOT_APPLIED: ("not applied", "漏处理"),
    Outcome.NOTHING: ("nothing left behind", "没有留下任何问题"),
}
_PLURALS: Final = {Outcome.GHOST: "ghosts", Outcome.LOSS: "losses", Outcome.DUPLICATE: "duplicates"}


def _counted_in_english(outcome: Outcome, number: int) -> str:
    name, _ = _OUTCOMES[outcome]
    if outcome is Outcome.NOTHING:
        return name
    return f"{number:,} {name if number == 1 else _PLURALS.get(outcome, name)}"


def _counted_in_chinese(outcome: Outcome, number: int) -> str:
    _, name = _OUTCOMES[outcome]
    return name if outcome is Outcome.NOTHING else f"{name} {number:,} 条"


def _plural(number: int, one: str, many: str) -> str:
    return f"{number:,} {one if number == 1 else many}"


def _seconds(value: float, milliseconds: str, seconds: str, minutes: str) -> str:
    if value < 1:
        return f"{value * 1000:.3g} {milliseconds}"
    if value < 100:
        return f"{value:.3g} {seconds}"
    return f"{int(value // 60)} {minutes} {int(value % 60)} {seconds}"


class Texts:
    """The report's words in one language. Functions take numbers and names and give a whole phrase.

    ``said`` translates the lab's own English sentences (of plans, timelines, verdicts); what it gives None for is shown
    in English, and marked so.
    """

    def __init__(self, code: str) -> None:
        self.code = code

    language = Said("en", "zh-Hans")
    other = Said(("中文", "report.zh.html"), ("English", "report.html"))
    title = Said("Fault lab report", "故障实验报告")
    kicker = Said("Pillarbox fault lab", "Pillarbox 故障实验室")
    headline = Said("Where a database and a broker disagree", "数据库与消息代理，会在哪一步各执一词")
    lead = Said[Callable[[int, int, int], str]](
        lambda cells, events, seed: (
            f"{_plural(cells, 'cell was', 'cells were')} run with {_plural(events, 'event', 'events')} each "
            f"(seed {seed}): real processes, a real fault at one exact step, and then a look at what the servers hold."
        ),
        lambda cells, events, seed: (
            f"共运行 {cells:,} 组实验，每组 {events:,} 个事件，随机种子 {seed}。"
            "进程是真实的进程，故障准确落在某两步之间；一切平息之后，再去看服务器里究竟留下了什么。"
        ),
    )
    started = Said("Started", "开始时间")
    lasted = Said("Cells took", "实验用时")
    seconds = Said[Callable[[float], str]](
        lambda value: _seconds(value, "ms", "s", "min"), lambda value: _seconds(value, "毫秒", "秒", "分")
    )
    incomplete = Said(
        "This run was ended early. What was done by then is here; cells that are missing were not reached.",
        "本次运行被提前结束。已完成的实验全部保留在此，缺少的实验当时还没有轮到。",
    )
    all_expected = Said[Callable[[int], str]](
        lambda cells: (
            f"Reality matched what is expected, in {'the one cell' if cells == 1 else f'all {cells:,} cells'} that ran."
        ),
        lambda cells: f"已运行的 {cells:,} 组实验，结果全部与预期相符。",
    )
    nothing_ran = Said("No cell was run.", "没有运行任何实验。")
    surprised = Said[Callable[[int], str]](
        lambda cells: f"Reality differs from what is expected in {_plural(cells, 'cell', 'cells')}",
        lambda cells: f"有 {cells:,} 组实验的结果与预期不符",
    )
    surprised_lead = Said(
        "What the servers hold is the truth; the expectation was wrong, or something is broken.",
        "以服务器里的数据为准：要么是预期错了，要么是有东西坏了。",
    )
    seen_unexpected = Said[Callable[[int, int, str], str]](
        lambda number, all_, what: f"not expected, and seen: {what} ({number} of {all_} events)",
        lambda number, all_, what: f"预期之外却出现了：{what}（{all_} 个事件中有 {number} 个）",
    )
    not_seen = Said[Callable[[str], str]](
        lambda what: f"expected, and not seen: {what}", lambda what: f"预期之内却没有出现：{what}"
    )
    troubled = Said[Callable[[int], str]](
        lambda cells: f"{_plural(cells, 'cell', 'cells')} could not be run to the end",
        lambda cells: f"有 {cells:,} 组实验未能做完",
    )
    troubled_lead = Said(
        "Nothing is said about these: a cell that was not finished is not judged.",
        "没有做完的实验不作判定，下面只说明原因。",
    )

    # The matrices --------------------------------------------------------------------------------------------------

    sending = Said("Sending", "发送侧")
    sending_lead = Said(
        "Each row is a place where a fault strikes, each column a way of telling a broker of a committed row.",
        "每一行是一个故障落点，每一列是一种“把已提交的数据告诉消息代理”的写法。",
    )
    consuming = Said("Consuming", "消费侧")
    consuming_lead = Said(
        "The same on the other side: each column is a way of recognising an event that comes a second time.",
        "换到另一端：每一列是一种识别“同一事件第二次到来”的写法。",
    )
    window = Said("Window", "故障窗口")
    not_part = Said("not in this run", "不在本次运行之内")
    not_run = Said("expected, not run", "仅为预期，未运行")
    impossible = Said("no such window", "不存在此窗口")
    trouble = Said("not finished", "未做完")
    expected = Said("expected", "预期")
    nothing_expected = Said("nothing left behind", "没有留下任何问题")
    unexpected = Said("unexpected", "与预期不符")
    of_events = Said[Callable[[int], str]](
        lambda events: f"of {_plural(events, 'event', 'events')}", lambda events: f"共 {events:,} 个事件"
    )

    # How to read it ------------------------------------------------------------------------------------------------

    how_to_read = Said("How to read this", "怎样读这份报告")
    how_paragraphs = Said(
        (
            "A window is the gap between two steps that belong together but are two: between the database's commit and "
            "the send, between the broker's confirmation and the note that it came. In each cell every event goes "
            "through that gap while a process is killed, a connection is cut or a commit fails, exactly there.",
            "Afterwards the processes are started again and may finish what they can. Only when everything has come to "
            "rest are database and broker asked for what they hold, by event id. The counts come from those rows and "
            "records, never from what the programs said of themselves.",
            "A fact that a server does not show is called “not visible”, with the reason. A cell that was not run is "
            "marked so; what stands in it is only what is expected.",
        ),
        (
            "“故障窗口”是本该一气呵成、实际却分成两步的那道缝隙：例如数据库提交与消息发送之间，又如代理确认与记录确认之间。"
            "每组实验里的每个事件都要穿过这道缝隙，而故障——杀死进程、切断连接、提交失败——恰好发生在其中。",
            "故障过后，进程会重新启动，把能补的补完。等一切静止，再按事件编号分别询问数据库和消息代理。"
            "表中的数字只来自这些行和这些消息，不采信被测程序自己的说法。",
            "服务器不肯透露的事实，一律写作“不可见”并附上原因，绝不猜测。没有运行的实验会明确标出，格子里写的只是预期。",
        ),
    )
    outcomes = by_key(_OUTCOMES)
    outcome_sentences = by_key(
        {
            Outcome.GHOST: (
                "A message about a row that does not exist: the transaction rolled back, the message did not.",
                "消息讲述的那一行并不存在：事务回滚了，消息却收不回来。",
            ),
            Outcome.LOSS: (
                "The row is committed, and nothing is left that would ever send its message.",
                "数据已经提交，但世上再没有任何东西会去发送它的消息。",
            ),
            Outcome.DUPLICATE: (
                "One event, several messages. Harmless only to a consumer that recognises the id.",
                "一个事件，多条消息。只有能认出事件编号的消费者才不受其害。",
            ),
            Outcome.APPLIED_TWICE: (
                "A consumer did its work for one event more than once.",
                "消费者为同一个事件做了不止一次工作。",
            ),
            Outcome.NOT_APPLIED: (
                "The message is there, and the consumer will never do its work for it.",
                "消息就在那里，而消费者永远不会再去处理它。",
            ),
            Outcome.NOTHING: (
                "Row, message and effect are there once each, or not at all.",
                "数据、消息与效果各恰好一份，或者一份都没有。",
            ),
        }
    )
    counted = Said[Callable[[Outcome, int], str]](_counted_in_english, _counted_in_chinese)
    windows = Said(
        {one.id: Named(_capitalised(one.name), one.boundary) for one in WINDOWS},
        _named_in_chinese(
            W1="已确认，却回滚: 代理已确认收到消息，随后数据库事务失败。",
            W2="已提交，却猝死: 数据库已提交，进程在发送之前死去。",
            W3="已存下，却无人知晓: 代理已存下消息，答复却没有传回发送方。",
            W3r="已确认，却没记下: 中继拿到了代理的确认，还没写入数据库就死去。",
            W4="已生效，却未应答: 消费者已提交自己的工作，还没告诉代理就死去。",
            W4r="两次投递撞在一起: 同一个事件在同一时刻由两个工作者处理。",
            B1="已插入，却未提交: INSERT 已返回，COMMIT 之前进程死去。",
            B2="提交了，却没有回音: COMMIT 已到达数据库，答复在返回途中丢失。",
            B3="发送途中失去租约: 中继在发送时停住不动，另一个中继接手了它的工作。",
            B4="第二个提交失败: 数据库已提交，代理自己的事务随后提交失败。",
            B5="离开得太久: 数据库已提交，进程死去，直到代理停止回查都没有实例回来。",
        ),
    )
    strategies = Said(
        {one.id: Named(_capitalised(one.name), one.summary) for one in (*STRATEGIES, *WAYS)},
        _named_in_chinese(
            S1="在事务里发送: 先发送并等到确认，再提交数据库事务。",
            S2="提交后发送: 先提交，再发送；出错只记一条日志。",
            S3="提交后钩子，不断重试: 提交之后由钩子发送，只要进程还活着就一直重试。",
            S4="数据库在先，Kafka 事务随后: 数据库提交之后，紧接着提交 Kafka 事务。",
            S5="发件箱: 事件与业务数据同在一个事务；中继按分区负责，并保持顺序。",
            S6="发件箱，读取日志: 事件与业务数据同在一个事务，中继从数据库日志读出并发送。",
            S6d="发件箱，Debezium: 事件与业务数据同在一个事务，Kafka Connect 上的连接器读取日志并发送。",
            C0="不做幂等: 投递什么就执行什么。",
            C1="先查再做: 先用 SELECT 看是否处理过，再执行，最后插入标记。",
            C2="收件箱: 带唯一键的标记与业务写入同在一个事务。",
            CA="先应答再做: 工作还没做就先告诉代理，自动提交正是如此。",
            C3="Kafka 事务，写入主题: 开启事务，写出结果，再与位移一同提交。",
            C4="Kafka 事务，外加数据行与短信: 在 Kafka 事务期间还提交一行数据、发出一条短信。",
            C5="收件箱加发件箱: 标记、业务写入与输出同在一个事务，由中继发出。",
            S7="RocketMQ 半消息: 先发半消息，提交数据库，再提交消息；代理回查时以数据库为准。",
        ),
    )
    said = Said[Callable[[str], str | None]](lambda english: english, said_in_chinese)

    # A cell --------------------------------------------------------------------------------------------------------

    cells = Said("Cell by cell", "逐组查看")
    open_all = Said("Open all", "全部展开")
    close_all = Said("Close all", "全部收起")
    back = Said("Back to the matrix", "回到矩阵")
    reason = Said("Not run because", "未运行的原因")
    outcome = Said("Outcome", "结果")
    events = Said("Events", "事件数")
    seen = Said("Seen", "实际")
    comes_out = each(
        expected=("as expected", "与预期相符"),
        possible=("possible", "可能出现"),
        unexpected=("not expected", "预期之外"),
        missing=("expected, not seen", "预期有而未见"),
    )
    both_caption = Said("Events by what the database and the broker hold", "按数据库与消息代理各自留存的内容统计事件")
    database = Said("Database", "数据库")
    broker = Said("Broker", "消息代理")
    has_row = Said("has the row", "有这一行")
    no_row = Said("has no row", "没有这一行")
    has_message = Said("has the message", "有消息")
    no_message = Said("has no message", "没有消息")
    not_visible = Said("not visible", "不可见")
    applied_caption = Said("How often each consumer applied an event", "每个消费者对一个事件执行了几次")
    consumer = Said("Consumer", "消费者")
    times = Said[Callable[[int], str]](
        lambda number: "never" if number == 0 else "once" if number == 1 else f"{number} times",
        lambda number: "从未" if number == 0 else f"{number} 次",
    )

    # What happened -------------------------------------------------------------------------------------------------

    timeline = Said("What happened, step by step", "事情的经过")
    timeline_of = Said[Callable[[str, int], str]](
        lambda event_id, others: (
            f"Event {event_id}, one of those that came out worst"
            + (f"; the other {_plural(others, 'event is', 'events are')} in report.json." if others else ".")
        ),
        lambda event_id, others: (
            f"事件 {event_id}：结果最差的事件之一" + (f"，其余 {others:,} 个事件见 report.json。" if others else "。")
        ),
    )
    no_timeline = Said("No moment of this event was recorded.", "没有记录到这个事件的任何时刻。")
    clocks = Said(
        "All times are on the lab's clock and count from this event's first step.",
        "时间统一按实验室的时钟，从该事件的第一步起算。",
    )
    clock_of = Said[Callable[[str, str], str]](
        lambda server, offset: f"The clock of {server} was {offset} beside it; its timestamps are shifted by that.",
        lambda server, offset: f"{server} 的时钟与之相差 {offset}，其时间戳已据此校正。",
    )
    clock_unknown = Said[Callable[[str, str], str]](
        lambda server, why: f"The clock of {server} could not be compared ({why}).",
        lambda server, why: f"{server} 的时钟无法比对（{why}）。",
    )
    sources = each(
        lab=("seen by the lab", "实验室所见"),
        database=("database timestamp", "数据库时间戳"),
        broker=("broker timestamp", "代理时间戳"),
    )
    time = Said("Time", "时间")
    lane = Said("Where", "位置")
    lanes = by_key(
        {
            Actor.APPLICATION: ("application", "应用"),
            Actor.DATABASE: ("database", "数据库"),
            Actor.RELAY: ("relay", "中继"),
            Actor.BROKER: ("broker", "消息代理"),
            Actor.CONSUMER: ("consumer", "消费者"),
        }
    )
    what = Said("What", "事情")
    source = Said("Known from", "来源")
    fault = Said("fault", "故障")
    end = Said("end", "结束")
    left_out = Said[Callable[[int], str]](
        lambda number: f"{number:,} more left out here; report.json has them all.",
        lambda number: f"此处略去 {number:,} 条，完整内容见 report.json。",
    )

    # Evidence ------------------------------------------------------------------------------------------------------

    evidence = Said("Evidence", "证据")
    settings = Said("Settings", "设置")
    setting = Said("Setting", "设置项")
    value = Said("Value", "值")
    before_after = Said("Servers before and after", "服务器前后状态")
    before = Said("Before", "之前")
    after = Said("After", "之后")
    exits = Said("How the processes ended", "进程如何结束")
    role = Said("Process", "进程")
    ended = Said("Ended with", "结束方式")
    rows = Said("What the servers hold", "服务器里留下的内容")
    one_event = Said[Callable[[str], str]](lambda event_id: f"Event {event_id}", lambda event_id: f"事件 {event_id}")
    business_row = Said("Business row", "业务行")
    outbox_row = Said("Outbox row", "发件箱行")
    history = Said("Its history", "发送历史")
    records = Said("Messages in the broker", "代理中的消息")
    marks = Said("Inbox marks", "收件箱标记")
    effects = Said("Effects", "执行效果")
    table = Said("Table", "表")
    columns = Said("Columns", "列")
    server_time = Said("Server's time", "服务器时间")
    place = Said("Place", "位置")
    headers = Said("Headers", "消息头")
    none = Said("none", "无")
    verdicts = Said("Every event of this cell", "本组的全部事件")
    event = Said("Event", "事件")
    again = Said("Run this cell again", "重新运行这组实验")

    # Kafka by itself -----------------------------------------------------------------------------------------------

    kafka = Said("Kafka by itself", "单看 Kafka")
    kafka_lead = Said(
        "What its idempotent producer recognises, and what its acknowledgements are worth when brokers stop. Doubled: "
        "events with more than one record. Gone: acknowledged, and in no record.",
        "它的幂等生产者能认出什么，节点停摆时各级确认又值多少。“重复”指一个事件有多条记录，“消失”指已确认却找不到记录。",
    )
    kafka_surprised = Said[Callable[[int], str]](
        lambda number: f"Kafka by itself did not do what is expected in {_plural(number, 'experiment', 'experiments')}",
        lambda number: f"单看 Kafka，有 {number:,} 项实验与预期不符",
    )
    experiment = Said("Experiment", "实验")
    trial_counts = Said(
        ("sent", "acknowledged", "records", "doubled", "gone"), ("发送", "已确认", "记录", "重复", "消失")
    )
    leader = Said("Leader", "首领")
    in_sync = Said("In-sync replicas", "同步副本")

    # What it ran on ------------------------------------------------------------------------------------------------

    ran_on = Said("What it ran on", "运行环境")
    versions = Said("Versions", "版本")
    servers = Said("Servers", "服务器")
    command = Said("Command", "命令")
    colophon = Said(
        "Written by pillarbox lab. The same facts are in report.json, whole, for programs.",
        "由 pillarbox lab 生成。同样的事实完整保存在 report.json 中，供程序读取。",
    )


def texts(language: str) -> Texts:
    """The texts of a language: ``en`` or ``zh``; ConfigError (PB-001) for another one.

    >>> texts("en").language
    'en'
    """
    if language not in LANGUAGES:
        raise ConfigError(f"The report has no language {language!r}.", fix=f"Choose of {', '.join(LANGUAGES)}.")
    return Texts(language)
