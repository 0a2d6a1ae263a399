#!/usr/bin/env bash
# fjall 3.1.13: rows that are ingested into a keyspace after `clear` are gone when the database is
# opened again, even after `persist(SyncAll)` and an orderly close. Rows that are inserted after
# `clear` stay, and so do ingested ones if there was no `clear`.
#
# Clearing and then ingesting is the obvious way to import a snapshot. Whoever does that keeps the
# position in another keyspace, and loses the data at the next start. Output seen:
#
#   ingest: 1 row before closing, 1 after
#   clear, insert: 1 row before closing, 1 after
#   clear, ingest: 1 row before closing, 0 after
#
# Needs Rust. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cat > "$dir/Cargo.toml" <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
fjall = "=3.1.13"
lsm-tree = "=3.1.10"
END
cat > "$dir/src/main.rs" <<'END'
use fjall::{Database, KeyspaceCreateOptions, PersistMode};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for steps in ["ingest", "clear, insert", "clear, ingest"] {
        let path = std::path::Path::new(&std::env::args().nth(1).ok_or("no directory")?).join(steps);
        let database = Database::builder(&path).open()?;
        let rows = database.keyspace("rows", KeyspaceCreateOptions::default)?;
        if steps.starts_with("clear") {
            rows.clear()?;
        }
        if steps.ends_with("ingest") {
            let mut ingestion = rows.start_ingestion()?;
            ingestion.write("key", "value")?;
            ingestion.finish()?;
        } else {
            rows.insert("key", "value")?;
        }
        database.persist(PersistMode::SyncAll)?;
        let before = rows.len()?;
        drop((rows, database));
        let database = Database::builder(&path).open()?;
        let after = database.keyspace("rows", KeyspaceCreateOptions::default)?.len()?;
        println!("{steps}: {before} row before closing, {after} after");
    }
    Ok(())
}
END
output=$(cargo run --quiet --manifest-path "$dir/Cargo.toml" -- "$dir/data")
echo "$output"
[ "$output" = "ingest: 1 row before closing, 1 after
clear, insert: 1 row before closing, 1 after
clear, ingest: 1 row before closing, 0 after" ]
