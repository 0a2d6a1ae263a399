#!/usr/bin/env bash
# SQLite 3.55.0: FTS5's snippet() returns SQLITE_NOMEM if the query has no search terms.
#
# A trigram index turns LIKE into a search, but only if the pattern has three characters in a row. So
# the same statement works for one pattern and reports "out of memory" for a shorter one. A program
# that takes this error for a fault of its machine draws the wrong conclusion. Output seen:
#
#   %mil%: [mil]k
#   %mi%: NoMemError
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if that behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
output=$(PYTHONPATH="$dir" python3 - <<'END'
import apsw

db = apsw.Connection(":memory:")
db.execute("CREATE VIRTUAL TABLE t USING fts5 (a, tokenize = trigram); INSERT INTO t VALUES ('milk')")
for pattern in ["%mil%", "%mi%"]:
    try:
        result = db.execute("SELECT snippet(t, 0, '[', ']', '', 9) FROM t WHERE a LIKE ?", [pattern]).get
    except apsw.Error as error:
        result = type(error).__name__
    print(f"{pattern}: {result}")
END
)
echo "$output"
[[ $output == "%mil%: [mil]k
%mi%: NoMemError" ]]
