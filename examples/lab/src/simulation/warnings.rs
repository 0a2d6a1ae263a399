//! Collects the library's warnings, so that the page can show them.

use std::cell::RefCell;
use std::sync::Once;

thread_local! {
    static WARNINGS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

struct Collector;

impl log::Log for Collector {
    fn enabled(&self, metadata: &log::Metadata) -> bool {
        metadata.level() <= log::Level::Warn
    }

    fn log(&self, record: &log::Record) {
        if self.enabled(record.metadata()) {
            WARNINGS.with_borrow_mut(|warnings| warnings.push(record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

static COLLECTOR: Collector = Collector;
static INSTALLED: Once = Once::new();

/// Starts collecting.
pub(crate) fn install() {
    INSTALLED.call_once(|| {
        if log::set_logger(&COLLECTOR).is_ok() {
            log::set_max_level(log::LevelFilter::Warn);
        }
    });
}

/// Takes the warnings that this thread has logged since the last call.
pub(crate) fn take() -> Vec<String> {
    WARNINGS.take()
}
