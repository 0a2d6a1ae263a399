#!/usr/bin/env bash
# SQLite 3.55.0: UPDATE OR REPLACE leaves a wrong index entry if it replaces the row's own parent.
#
# The parent's ON DELETE SET NULL changes the row while it is being updated. The statement succeeds, but
# the database is no longer consistent, and replicas that run the same SQL all get the same damage.
# Deleting the parent in a statement of its own is fine. Output seen:
#
#   delete first: passes integrity_check: True
#   replace: passes integrity_check: False
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if that behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
output=$(PYTHONPATH="$dir" python3 - <<'END'
import apsw

for way in ["delete first", "replace"]:
    db = apsw.Connection(":memory:")
    db.execute("""
        PRAGMA foreign_keys = ON;
        CREATE TABLE t (id INTEGER PRIMARY KEY, name UNIQUE, parent REFERENCES t ON DELETE SET NULL);
        CREATE INDEX i ON t (parent);
        INSERT INTO t VALUES (1, 'final', NULL), (2, 'draft', 1)""")
    if way == "delete first":
        db.execute("DELETE FROM t WHERE id = 1")
    db.execute("UPDATE OR REPLACE t SET name = 'final' WHERE id = 2")
    print(f"{way}: passes integrity_check: {db.execute('PRAGMA integrity_check').get == 'ok'}")
END
)
echo "$output"
[[ $output == "delete first: passes integrity_check: True
replace: passes integrity_check: False" ]]
