#!/usr/bin/env bash
# SQLite 3.55.0: an INSERT of a value that is too big rolls back the whole open transaction, with
# its savepoints. In 3.54.1 the same statement fails with the same error, and undoes only itself.
#
# A program that handles the error and goes on has lost its earlier writes, and its next ones are
# committed one by one. Only `sqlite3_get_autocommit` tells the two cases apart. Output seen:
#
#   3.54.1: string or blob too big; in a transaction: True; earlier rows: 1
#   3.55.0: string or blob too big; in a transaction: False; earlier rows: 0
#
# Needs Python with pip, for the builds of SQLite in apsw. It exits with 1 if they behave differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cat > "$dir/finding.py" <<'END'
import apsw

db = apsw.Connection(":memory:")
db.limit(apsw.SQLITE_LIMIT_LENGTH, 1000)
db.execute("CREATE TABLE t (a); BEGIN; INSERT INTO t VALUES ('earlier'); SAVEPOINT s")
try:
    db.execute("INSERT INTO t VALUES (zeroblob(2000))")
except apsw.TooBigError as error:
    rows = db.execute("SELECT count(*) FROM t").get
    print(f"{apsw.sqlite_lib_version()}: {error}; in a transaction: {db.in_transaction}; earlier rows: {rows}")
END
run() {
    python3 -m pip install --quiet --target "$dir/$1" "apsw==$1.0" >&2
    PYTHONPATH="$dir/$1" python3 "$dir/finding.py"
}
old=$(run 3.54.1)
new=$(run 3.55.0)
printf '%s\n' "$old" "$new"
[[ $old == *"True; earlier rows: 1" && $new == *"False; earlier rows: 0" ]]
