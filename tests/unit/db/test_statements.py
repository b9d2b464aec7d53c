"""The guards tell reads from writes by a statement's text."""

import pytest

from pillarbox.db.statements import looks_like_read

QUOTED = ["'it''s {}'", '"it\'s {}"', "`it's {}`", "$$it's {}$$", "$tag$it's $$ {}$tag$", "/* it's {} */ 1", r"'\d {}'"]


@pytest.mark.parametrize("quoted", QUOTED)
def test_a_keyword_in_quoted_text_does_not_make_a_write(quoted: str) -> None:
    text = quoted.format("; delete")

    assert looks_like_read(f"SELECT {text}")
    assert looks_like_read(f"WITH a AS (SELECT {text}) SELECT * FROM a")


@pytest.mark.parametrize("quoted", [*QUOTED, r"'it\'s {}'", "$1, $2", "price$a$"])
def test_quoted_text_does_not_hide_a_write_that_follows_it(quoted: str) -> None:
    text = quoted.format("late")

    assert not looks_like_read(f"SELECT {text}; DELETE FROM orders")
    assert not looks_like_read(f"WITH a AS (SELECT {text}) DELETE FROM orders")


def test_a_comment_does_not_hide_a_write_that_has_a_backslash() -> None:
    assert not looks_like_read(r"SET LOCAL lock_timeout = 1; /* tidy */ UPDATE orders SET note = 'it\'s'")
