"""A SQLAlchemy ``to_event`` is refused if it reads rows whose changes no trigger would report."""

import pytest
from sqlalchemy import ForeignKey, column, func, literal_column, select, table, text
from sqlalchemy.orm import DeclarativeBase, aliased, column_property, mapped_column, object_session, relationship
from sqlalchemy.types import Integer

from pillarbox import Event, Pillarbox, PillarboxError
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import ROUTES, create_builder
from tests.support.outbox.shop import open_engine

pytestmark = on_databases("sqlite")


class Base(DeclarativeBase):
    pass


class Vote(Base):
    __tablename__ = "votes"
    id = mapped_column(Integer, primary_key=True)
    node_id = mapped_column(ForeignKey("nodes.id"))


class Node(Base):
    __tablename__ = "nodes"
    id = mapped_column(Integer, primary_key=True)
    parent_id = mapped_column(ForeignKey("nodes.id"))
    size = mapped_column(Integer, deferred=True)
    children = relationship("Node")
    all_votes = relationship(Vote, lazy="dynamic")
    double = column_property(size * 2, deferred=True)


other = Node.__table__.alias()
Node.votes = column_property(select(func.count()).where(Vote.node_id == Node.id).scalar_subquery())
Node.deferred_votes = column_property(select(Vote.id).where(Vote.node_id == Node.id).exists(), deferred=True)
Node.siblings = column_property(select(func.count()).where(other.c.parent_id == Node.parent_id).scalar_subquery())
Node.largest = column_property(select(func.max(Node.__table__.c.size)).correlate(None).scalar_subquery())
Node.textual = column_property(literal_column("(SELECT COUNT(*) FROM votes)"))


def query(statement):
    return lambda node: object_session(node).scalar(statement)


def build(
    url: str, reads, depends_on: list, model: type = Node, row: str = "nodes VALUES (1, 1, 5)"
) -> Exception | None:
    engine = open_engine(url)
    try:
        for each in (*Base.metadata.sorted_tables, model.__table__):
            each.create(engine, checkfirst=True)
        with engine.begin() as connection:
            connection.execute(text(f"REPLACE INTO {row}"))

        box = Pillarbox(engine, broker="database", routes=ROUTES)
        box.publish(model, lambda node, gone: Event(gone or reads(node), type="changed"), depends_on=depends_on)
        box.install()
        builder = create_builder(box, engine)
        builder.build_all()
        return builder.last_failure and builder.last_failure[1]
    finally:
        engine.dispose()


@pytest.mark.parametrize(
    ("reads", "model"),
    [
        (lambda node: node.votes, Vote),
        (lambda node: [child.votes for child in node.children], Vote),
        (lambda node: node.deferred_votes, Vote),
        (lambda node: node.all_votes.count(), Vote),
        (lambda node: object_session(node).connection().scalar(select(func.count(Vote.id))), Vote),
        (query(select(func.count()).select_from(table("votes", column("id")))), Vote),
        (lambda node: node.siblings, Node),
        (lambda node: node.largest, Node),
        (query(select(func.max(aliased(Node).size))), Node),
    ],
)
def test_a_query_is_refused_until_its_model_is_declared(database_url: str, reads, model: type) -> None:
    error = build(database_url, reads, ["children"])
    assert f"depends_on=['children', <the model of {model.__tablename__}>]" in error.fix
    assert build(database_url, reads, ["children", model]) is None


@pytest.mark.parametrize(
    "reads",
    [
        query(text("SELECT COUNT(*) FROM votes")),
        query(select(func.count()).select_from(text("votes"))),
        lambda node: object_session(node).connection().exec_driver_sql("SELECT COUNT(*) FROM votes").scalar(),
        lambda node: node.textual,
    ],
)
def test_textual_sql_is_refused(database_url: str, reads) -> None:
    assert "reads textual SQL" in build(database_url, reads, [Vote]).message


def test_deferred_columns_and_unread_subqueries_need_no_declaration(database_url: str) -> None:
    assert build(database_url, lambda node: [node.size, node.double], []) is None


def test_a_subquery_of_a_subclass_is_refused(database_url: str) -> None:
    class Zoo(DeclarativeBase):
        pass

    class Animal(Zoo):
        __tablename__ = "animals"
        id = mapped_column(Integer, primary_key=True)
        mother_id = mapped_column(ForeignKey("animals.id"))
        kind = mapped_column(Integer)
        young = relationship("Animal")
        __mapper_args__ = {"polymorphic_on": kind, "polymorphic_identity": 0}  # noqa: RUF012

    class Cat(Animal):
        votes = column_property(select(func.count(Vote.id)).scalar_subquery())
        __mapper_args__ = {"polymorphic_identity": 1}  # noqa: RUF012

    options = {"model": Animal, "row": "animals VALUES (1, NULL, 1)"}
    assert build(database_url, lambda cat: cat.id, [], **options) is None
    assert "reads votes" in build(database_url, lambda cat: cat.votes, [], **options).message
    with pytest.raises(PillarboxError, match="reads votes"):
        build(database_url, lambda cat: cat.id, ["young"], **options)


def test_a_dynamic_relationship_is_refused(database_url: str) -> None:
    with pytest.raises(PillarboxError, match="viewonly=True"):
        build(database_url, len, ["all_votes"])
