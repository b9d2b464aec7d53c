"""A temporary certificate authority for TLS tests."""

from __future__ import annotations

from pathlib import Path

import trustme


class Authority:
    """Writes ``ca.pem`` and the certificates that it issues to ``folder``."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        folder.chmod(0o755)
        self._folder = folder
        self._authority = trustme.CA()
        self.ca = self._write("ca.pem", self._authority.cert_pem)

    def issue(self, file: str, host: str) -> None:
        """Write ``<file>.pem`` and ``<file>.key``, for a server or a client with the subject `subject_of(host)`."""
        leaf = self._authority.issue_cert(
            host, common_name=host, organization_unit_name="tests", organization_name="Pillarbox"
        )
        self._write(f"{file}.pem", leaf.cert_chain_pems[0])
        self._write(f"{file}.key", leaf.private_key_pem)

    def _write(self, name: str, content: trustme.Blob) -> Path:
        path = self._folder / name
        content.write_to_path(path)
        path.chmod(0o644)  # a server that runs as another user must be able to read the test key
        return path


def subject_of(host: str) -> str:
    return f"CN={host},OU=tests,O=Pillarbox"
