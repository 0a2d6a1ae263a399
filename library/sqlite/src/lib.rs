// The README defines these links as paths in the repository, which would be dead on docs.rs. In
// Markdown, the first definition of a link wins.
//! [feeds]: little_raft_methods::Feed
//! [methods]: little_raft_methods
//! [upgrading]: little_raft_methods#upgrades
//! [runbook]: https://docs.rs/little_raft_admin
//! [sizing]: #disk-space
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// From the top: `store` is what the node calls, and `database` is what the user's methods call.
// Both run their SQL in a `sandbox`, which applies the `rules` and has our `functions`. A
// `migration` ends with the `acceptance` of its schema. All unsafe code is in `native`.
mod acceptance;
mod console;
mod database;
mod digest;
mod error;
mod extensions;
mod feed;
mod functions;
mod json_indexes;
mod keys;
mod lexer;
mod marks;
mod migration;
mod native;
mod numbering;
mod own;
mod pages;
mod redo;
mod replace;
mod rules;
mod sandbox;
mod schema;
mod sizes;
mod space;
mod store;
mod vacuum;
mod wal;

pub use database::Database;
pub use error::{Error, ErrorKind, Result};
pub use extensions::{Extend, Extensions};
pub use feed::Feed;
pub use migration::{Migration, RustStep};
pub use native::NativeExtension;
pub use rusqlite::{self, Row, named_params, params};

/// For the code that `#[replicated(sqlite = …)]` writes.
#[doc(hidden)]
pub mod macros {
    pub use crate::console::{dry_run, execute, query};
    pub use crate::database::{Outcome, Savepoint};
    pub use crate::feed::HasDatabase;
    pub use crate::space::{shrink, shrinking, snapshot_space, unsaved_bytes};
    pub use crate::store::{
        adopt, checkpoint, checksums, digest, engine, files, migrate, open, open_with, raise_rules,
        records, restore, roll_back, size_hint, snapshot, unpack, view,
    };
    pub use little_raft_methods::StoreResult;
    pub use little_raft_methods::macros::{
        Console, Durable, KeyTable, Records, Shrinking, WriteSnapshot,
    };
}

/// Implements `Durable` for a struct whose only field is `db`. Any other field would be neither
/// replicated nor rolled back, so it is a compile error.
#[doc(hidden)]
#[macro_export]
macro_rules! durable {
    ($state:ty, $migrations:expr, $extend:expr) => {
        const _: () = {
            use ::std::{io::Read, path::Path, vec::Vec};
            use $crate::macros::{self as store, Durable, Records, StoreResult, WriteSnapshot};

            assert!(!$migrations.is_empty(), "list at least one migration");

            impl store::HasDatabase for $state {
                fn database(&self) -> &$crate::Database {
                    &self.db
                }
            }

            impl Durable for $state {
                const CONSOLE: Option<store::Console<Self>> = Some(store::Console {
                    query: |state, sql| store::query(&state.db, sql),
                    dry_run: |state, sql| store::dry_run(&mut state.db, sql),
                    execute: |state, sql| store::execute(&mut state.db, sql),
                });

                fn digest(&self, is_cancelled: &dyn Fn() -> bool) -> StoreResult<u64> {
                    store::digest(&self.db, is_cancelled)
                }

                fn key_table(&self) -> &dyn store::KeyTable {
                    &self.db
                }

                fn open(dir: &Path) -> StoreResult<Self> {
                    Ok(Self { db: store::open_with(dir, &$migrations, $extend)? })
                }

                fn records(&self) -> StoreResult<Records> {
                    store::records(&self.db)
                }

                fn checkpoint(&mut self, records: &Records) -> StoreResult<()> {
                    store::checkpoint(&mut self.db, records)
                }

                fn snapshot(&self) -> StoreResult<WriteSnapshot> {
                    store::snapshot(&self.db)
                }

                fn files(&self) -> Vec<::std::path::PathBuf> {
                    store::files(&self.db)
                }

                fn size_hint(&self) -> u64 {
                    store::size_hint(&self.db)
                }

                fn unsaved_bytes(&self) -> u64 {
                    store::unsaved_bytes(&self.db)
                }

                fn snapshot_space(&self) -> Option<u64> {
                    store::snapshot_space(&self.db)
                }

                fn shrinking(&self) -> StoreResult<store::Shrinking> {
                    store::shrinking(&self.db)
                }

                fn shrink(&mut self) -> StoreResult<()> {
                    store::shrink(&mut self.db)
                }

                fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
                    store::restore(&mut self.db, from)
                }

                fn roll_back(&mut self) -> StoreResult<()> {
                    store::roll_back(&mut self.db)
                }

                fn view(&self) -> StoreResult<Self> {
                    Ok(Self { db: store::view(&self.db)? })
                }

                fn engine() -> Option<&'static str> {
                    Some(store::engine())
                }

                fn unpack(snapshot: &mut dyn Read, file: &Path) -> StoreResult<()> {
                    store::unpack(snapshot, file)
                }

                fn adopt(&mut self, file: &Path) -> StoreResult<u32> {
                    store::adopt(&mut self.db, file)
                }

                fn raise_rules(&mut self, rules: u32) -> StoreResult<()> {
                    store::raise_rules(&mut self.db, rules)
                }
            }
        };
    };
}
