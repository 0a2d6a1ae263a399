#!/usr/bin/env bash
# SQLite 3.55.0: an ordinary INSERT can leave an index that does not match its table.
#
# The index is on `json_array(a)`, and the value of `a` comes from a JSON function. The table stores
# the same text as for a literal, but `integrity_check` then reports the row as missing from the index.
# A program that checks its backups cannot tell this from a damaged disk. Output seen:
#
#   literal: stored [1]; check: ok
#   function: stored [1]; check: row 1 missing from index i
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if that behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
output=$(PYTHONPATH="$dir" python3 - <<'END'
import apsw

for name, value in [("literal", "'[1]'"), ("function", "json('[1]')")]:
    db = apsw.Connection(":memory:")
    db.execute("CREATE TABLE t (a TEXT); CREATE INDEX i ON t (json_array(a))")
    db.execute(f"INSERT INTO t VALUES ({value})")
    stored = db.execute("SELECT a FROM t").get
    print(f"{name}: stored {stored}; check: {db.execute('PRAGMA integrity_check').get}")
END
)
echo "$output"
[[ $output == "literal: stored [1]; check: ok
function: stored [1]; check: row 1 missing from index i" ]]
