//! The replies to an operator's request that is not complete. These functions are the only way to
//! create one, so that every refusal counts as a [rule](crate::logging::trace_rule).

use crate::logging::trace_rule;
use crate::proto::frame::Code;

/// Why a change is not complete.
#[derive(Debug)]
pub(crate) struct Incomplete {
    code: Code,
    reason: String,
}

impl Incomplete {
    #[track_caller]
    fn new(code: Code, reason: String) -> Incomplete {
        trace_rule();
        Incomplete { code, reason }
    }

    pub(crate) fn code(&self) -> Code {
        self.code
    }

    pub(crate) fn reason(&self) -> &str {
        &self.reason
    }
}

/// We have taken a step, so the change may complete even if this client gives up. It keeps asking.
pub(crate) fn in_progress(reason: impl Into<String>) -> Incomplete {
    Incomplete::new(Code::InProgress, reason.into())
}

/// We have not changed the membership, and the next step is impossible at the moment. The client
/// keeps asking for `Timeouts::blocked`.
#[track_caller]
pub(crate) fn blocked(reason: impl Into<String>) -> Incomplete {
    Incomplete::new(Code::Blocked, reason.into())
}

/// The same for an obstacle that is unlikely to go away, such as a node that is down or seems to be
/// an old copy. The client only keeps asking for `Timeouts::unavailable`.
#[track_caller]
pub(crate) fn unavailable(reason: impl Into<String>) -> Incomplete {
    Incomplete::new(Code::Unavailable, reason.into())
}

/// We did nothing, and the next step is impossible. The client gives up.
#[track_caller]
pub(crate) fn refused(reason: impl Into<String>) -> Incomplete {
    Incomplete::new(Code::Refused, reason.into())
}

/// A migration was tried and failed, so asking again won't help. The client reports `Invalid`.
#[track_caller]
pub(crate) fn failed(reason: impl Into<String>) -> Incomplete {
    Incomplete::new(Code::Invalid, reason.into())
}
