#!/usr/bin/env bash
# SQLite 3.55.0: updating an unrelated column corrupts the index on a STORED column that 3.40.1 wrote.
#
# The two versions round 2.675 differently. An UPDATE computes all stored columns again, but leaves an
# index alone unless one of its inputs was set. Running REINDEX after the upgrade does not help, and the
# database passes `integrity_check` until the update. Output seen:
#
#   after REINDEX: 2.68; check: ok
#   after UPDATE: 2.67; check: row 1 missing from index i
#
# Needs Python 3.11 with pip, for the builds of SQLite in apsw. It exits with 1 if they behave differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install --quiet --only-binary :all: --target old apsw==3.40.1.0 >&2
python3 -m pip install --quiet --only-binary :all: --target new apsw==3.55.0.0 >&2
PYTHONPATH=old python3 - <<'END'
import apsw

apsw.Connection("db").execute("""
    CREATE TABLE t (price, note, rounded AS (round(price, 2)) STORED);
    CREATE INDEX i ON t (rounded);
    INSERT INTO t (price) VALUES (2.675)""")
END
output=$(PYTHONPATH=new python3 - <<'END'
import apsw

db = apsw.Connection("db")
for statement in ["REINDEX", "UPDATE t SET note = 'sold'"]:
    db.execute(statement)
    rounded = db.execute("SELECT rounded FROM t NOT INDEXED").get
    print(f"after {statement.split()[0]}: {rounded}; check: {db.execute('PRAGMA integrity_check').get}")
END
)
echo "$output"
[[ $output == "after REINDEX: 2.68; check: ok
after UPDATE: 2.67; check: row 1 missing from index i" ]]
