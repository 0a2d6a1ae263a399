#!/usr/bin/env bash
# SQLite 3.55.0: after `PRAGMA writable_schema = RESET`, a rollback leaves the cached schema as it is.
#
# A transaction adds a column and is rolled back. Normally the column can then be added again. But if
# the transaction has reloaded its schema with that pragma, the connection still believes in the
# column, although the file does not have it. Output seen:
#
#   without the pragma: added again
#   with the pragma: duplicate column name: b
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if that behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
output=$(PYTHONPATH="$dir" python3 - <<'END'
import apsw

for name, pragma in [("without", ""), ("with", "PRAGMA writable_schema = RESET;")]:
    db = apsw.Connection(":memory:", statementcachesize=0)
    db.execute(f"CREATE TABLE t (a); BEGIN; ALTER TABLE t ADD b; {pragma} SELECT * FROM t; ROLLBACK")
    try:
        db.execute("ALTER TABLE t ADD b")
        print(f"{name} the pragma: added again")
    except apsw.SQLError as error:
        print(f"{name} the pragma: {error}")
END
)
echo "$output"
[[ $output == "without the pragma: added again
with the pragma: duplicate column name: b" ]]
