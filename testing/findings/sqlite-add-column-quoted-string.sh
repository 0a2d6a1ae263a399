#!/usr/bin/env bash
# SQLite 3.55.0: with double-quoted strings switched off, ALTER TABLE … ADD COLUMN still takes a quoted
# name that does not exist for a string. CREATE TABLE refuses the same column.
#
# So a typing mistake in a CHECK turns it into one that is always true. Output seen:
#
#   CREATE TABLE: refused
#   ALTER TABLE: accepted, and so is a size of -5
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
PYTHONPATH=$dir python3 - <<'END'
import apsw

def outcome(schema):
    db = apsw.Connection(":memory:")
    db.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 0)
    db.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
    try:
        db.execute(schema % 'size CHECK ("sise" > 0)')
    except apsw.SQLError:
        return "refused"
    return f"accepted, and so is a size of {db.execute('INSERT INTO t VALUES (1, -5) RETURNING size').get}"

created, altered = outcome("CREATE TABLE t (a, %s)"), outcome("CREATE TABLE t (a); ALTER TABLE t ADD %s")
print(f"CREATE TABLE: {created}\nALTER TABLE: {altered}")
raise SystemExit(created != "refused" or altered == "refused")
END
