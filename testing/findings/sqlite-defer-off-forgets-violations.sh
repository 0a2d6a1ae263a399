#!/usr/bin/env bash
# SQLite 3.55.0: `PRAGMA defer_foreign_keys = OFF` makes a transaction forget its violations of keys that
# are DEFERRABLE INITIALLY DEFERRED, even if the pragma was off all along. The orphan is then committed.
#
# One would expect the pragma to change nothing here, or to make the checks stricter. Output seen:
#
#   without the pragma: FOREIGN KEY constraint failed
#   with the pragma: committed, with 1 orphan
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
PYTHONPATH=$dir python3 - <<'END'
import apsw

def outcome(pragma):
    db = apsw.Connection(":memory:")
    db.execute("""PRAGMA foreign_keys = ON; CREATE TABLE parent (id INTEGER PRIMARY KEY);
        CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED)""")
    try:
        db.execute(f"BEGIN; INSERT INTO child VALUES (1); {pragma}; COMMIT")
    except apsw.ConstraintError as error:
        return str(error)
    return f"committed, with {db.execute('SELECT count(*) FROM pragma_foreign_key_check').get} orphan"

without, with_it = outcome(""), outcome("PRAGMA defer_foreign_keys = OFF")
print(f"without the pragma: {without}\nwith the pragma: {with_it}")
raise SystemExit("failed" not in without or "1 orphan" not in with_it)
END
