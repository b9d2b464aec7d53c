"""Apache Avro's Java implementation and AvroCodec read each other's values, and resolve schemas in the same way."""

import json
import subprocess
from pathlib import Path

import pytest

from pillarbox import AvroCodec
from services import maven
from services.layout import Layout
from tests.avro_cases import Generator, describe, is_same

VERSION = "1.12.1"


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_generated_schemas_and_values_mean_the_same_in_java() -> None:
    cases, requests = [], []
    for seed in range(1_000):
        case = Generator(seed).record()
        union = [{"type": "record", "name": "Other", "fields": []}, case.old]
        old, new = AvroCodec(case.old), AvroCodec(case.new, other_schemas=[case.old, union])
        for value in (case.create() for _ in range(3)):
            cases.append((seed, case, old, new, value))
            requests.append({"old": case.old, "new": case.new, "union": union, "body": old.encode(value).hex()})
    jars = maven.jars(Layout.of_checkout(), f"avro-{VERSION}", f"org.apache.avro:avro:{VERSION}")
    command = ["java", "-cp", f"{jars}/*", str(Path(__file__).with_name("AvroPeer.java"))]
    java = subprocess.run(command, input=json.dumps(requests).encode(), capture_output=True, timeout=200, check=False)
    assert java.returncode == 0, java.stderr.decode()

    for (seed, case, old, new, value), answer in zip(cases, json.loads(java.stdout), strict=True):
        assert "error" not in answer, (seed, answer)
        assert is_same(describe(value), answer["read"]), seed
        for body in map(bytes.fromhex, answer["written"]):
            assert describe(old.decode(body, case.old_class)) == describe(value), seed
        for body in map(bytes.fromhex, [*answer["written"], answer["in_union"]]):
            assert is_same(describe(new.decode(body, case.new_class)), answer["resolved"]), seed
