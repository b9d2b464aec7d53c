"""Findings about published rows whose events are not built."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.publications import MAX_FAILURES, PublicationFacts
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.support.text.commands import WITH_APPLICATION, quote_arguments
from pillarbox.support.text.i18n import gettext

_LATE_SECONDS: Final = 60.0
_MAX_EXAMPLES: Final = 5


def check_publications(facts: Facts) -> Iterator[Finding]:
    """Report missing triggers, a publication that no process builds, old markers and failing rows."""
    for publication in facts.publications:
        yield from _check_builder(facts, publication)

        if publication.failures:
            count = len(publication.failures)
            examples = [f"pk={key}: {error}" for key, error in publication.failures.items()][:_MAX_EXAMPLES]
            number = count if count < MAX_FAILURES else gettext("at least {n:,}", n=count)
            yield Finding(
                cause="rows-failing",
                severity="critical",
                title=gettext("No event can be built for {n} of the rows of {name}", n=number, name=publication.name),
                advice=gettext("Correct `to_event` or the rows. They are retried, and other rows do not wait."),
                commands=[],
                evidence=examples,
                since=publication.failing_since,
                events=count if count < MAX_FAILURES else None,
                subject=publication.name,
            )


def _check_builder(facts: Facts, publication: PublicationFacts) -> Iterator[Finding]:
    name = publication.name
    is_scheduled = facts.scheduled_run is not None and facts.is_between_runs()
    has_builder = publication.seen_at is not None and facts.age(publication.seen_at) <= _LATE_SECONDS
    is_late = facts.age(publication.oldest) > _LATE_SECONDS

    if publication.problem:
        yield Finding(
            cause="triggers-missing",
            severity="critical",
            title=gettext("{name} is not published, because triggers are missing", name=name),
            advice=gettext("Run this command, or Django's `migrate`. The missed changes are then published."),
            commands=[f"{WITH_APPLICATION} init"],
            evidence=[publication.problem],
            subject=name,
        )
    elif publication.seen_at is None or not (has_builder or is_scheduled):
        yield Finding(
            cause="rows-waiting",
            severity="critical" if is_late else "warning",
            title=gettext("No process builds the events of {name}", name=name),
            advice=gettext(
                "Run a relay with --app or manage.py. If the model is no longer published, run this command."
            ),
            commands=[f"pillarbox unpublish {quote_arguments(name)}"],
            since=publication.seen_at,
            subject=name,
        )
    elif is_late and not is_scheduled:
        yield Finding(
            cause="rows-waiting",
            severity="warning",
            title=gettext("Changes of {name} are waiting for their events", name=name),
            advice=gettext("This is normal after a large update. Otherwise, read the relay's log."),
            commands=[],
            since=publication.oldest,
            subject=name,
        )
