#!/usr/bin/env bash
# redb 5.0.1: dropping a database persists its commits with `Durability::None`. The documentation of
# that level says that they are not persisted unless a commit with `Durability::Immediate` follows.
#
# So after a crash the file is as of the last durable commit, and after an orderly stop, or an error
# that unwinds, it is not. Whoever records a log index only in durable commits applies the later
# entries twice. Output seen:
#
#   after exit without a drop: 1
#   after a drop: 2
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
redb = "=5.0.1"
END
cat > "$dir/src/main.rs" <<'END'
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

const COUNTER: TableDefinition<(), u64> = TableDefinition::new("counter");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let database = Database::create(&arguments[2])?;
    if arguments[1] == "read" {
        let table = database.begin_read()?.open_table(COUNTER)?;
        println!("{}", table.get(())?.ok_or("no counter")?.value());
        return Ok(());
    }
    for (count, durability) in [(1, Durability::Immediate), (2, Durability::None)] {
        let mut transaction = database.begin_write()?;
        transaction.set_durability(durability)?;
        transaction.open_table(COUNTER)?.insert((), count)?;
        transaction.commit()?;
    }
    if arguments[1] == "exit" {
        std::process::exit(0);
    }
    Ok(())
}
END
run() { cargo run --quiet --manifest-path "$dir/Cargo.toml" -- "$@"; }
run exit "$dir/exited"
run drop "$dir/dropped"
exited=$(run read "$dir/exited")
dropped=$(run read "$dir/dropped")
echo "after exit without a drop: $exited"
echo "after a drop: $dropped"
[ "$exited $dropped" = "1 2" ]
