"""Files work as editors save them, or the error names the cause."""

import traceback
from pathlib import Path

import pytest
from sqlalchemy import create_engine

from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.errors import ConfigError, InvalidFileError, InvalidUrlError
from pillarbox.ops.search.reconcile.discrepancies import read_file
from pillarbox.support.config import Config
from pillarbox.support.config.loading import load
from pillarbox.wiring.databases import check_database_responds


def read_password(path: Path) -> object:
    return parse_kafka_url(f"kafka://app@127.0.0.1:1?password_file={path}", timeout=1).password.current()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_is_not_part_of_a_password(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "password"
    path.write_bytes("sécret\r\n".encode(encoding))
    assert read_password(path) == "sécret"


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_a_password_in_another_encoding_is_refused_without_quoting_a_byte(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "password"
    path.write_text("sécret", encoding)
    with pytest.raises(InvalidUrlError, match="Save it as UTF-8") as refusal:
        read_password(path)
    assert "0xe9" not in "".join(traceback.format_exception(refusal.value))


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_a_configuration_file_in_another_encoding_is_refused(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "pillarbox.toml"
    path.write_text('broker = "database"  # café\n', encoding)
    with pytest.raises(ConfigError, match="Save it as UTF-8"):
        load({}, {}, file=path)


def test_pyproject_toml_is_refused_as_a_whole(tmp_path: Path) -> None:
    path = tmp_path / "pyproject.toml"
    path.write_text('[project]\nname = "shop"\n')
    with pytest.raises(ConfigError, match=r"Put them in pillarbox\.toml"):
        load({}, {}, file=path)


@pytest.mark.parametrize(
    ("encoding", "cause"), [("latin-1", "an encoding that cannot be read"), ("utf-8-sig", "byte-order mark")]
)
def test_a_mysql_option_file_that_the_driver_cannot_read_is_refused(tmp_path: Path, encoding: str, cause: str) -> None:
    path = tmp_path / "my.cnf"
    path.write_text("[client]\n# café\n", encoding)
    engine = create_engine("mysql+pymysql://app@127.0.0.1:1/shop", connect_args={"read_default_file": str(path)})
    with pytest.raises(ConfigError, match=cause):
        check_database_responds(Config(database=engine))


def test_a_file_of_discrepancies_may_have_a_byte_order_mark_but_no_other_encoding(tmp_path: Path) -> None:
    path = tmp_path / "discrepancies.jsonl"
    line = '{"kind": "lost", "event_id": "e-1"}\r\n'

    path.write_bytes(line.encode("utf-8-sig"))
    assert [discrepancy.event_id for discrepancy in read_file(path)] == ["e-1"]

    path.write_bytes(line.encode("utf-16"))
    with pytest.raises(InvalidFileError, match="Save it as UTF-8"):
        list(read_file(path))
