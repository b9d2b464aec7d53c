"""The application that the tests of an upgrade run with two releases. `tests.support.databases.releases` copies it."""
