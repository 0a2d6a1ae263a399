//! What we need from SQLite's C interface, and rusqlite does not wrap: the clock, the time zone,
//! how files are opened, the last rowid, `zeroblob`, the count of deferred violations, and the entry
//! points and hidden errors of extensions.
//!
//! With its own clock replaced, SQLite's date functions run unchanged and at full speed. They also
//! know when they are called for an index, and refuse `'now'` there, which no wrapper could do.

#![allow(unsafe_code)]

use crate::error::is_of_machine;
use crate::sizes;
use rusqlite::auto_extension::RawAutoExtension;
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, OpenFlags, ffi};
use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::Once;

pub(crate) const VOLATILE: FunctionFlags =
    FunctionFlags::SQLITE_UTF8.union(FunctionFlags::SQLITE_INNOCUOUS);
/// The flags of a function that may be used in an index.
pub(crate) const PURE: FunctionFlags = VOLATILE.union(FunctionFlags::SQLITE_DETERMINISTIC);

/// The name of a copy of SQLite's default VFS that has our clock.
const VFS: &CStr = c"little_raft";
/// The beginning of 1970, in milliseconds since the beginning of the Julian period.
const UNIX_EPOCH: i64 = 210_866_760_000_000;

// SQLite does not tell our callbacks which connection is asking. But a statement runs on the thread
// that steps it, so we go by the thread.
thread_local! {
    /// The cluster time in microseconds since 1970, while this thread is running the user's SQL.
    static CLOCK: Cell<Option<u64>> = const { Cell::new(None) };
    static HAS_REFUSED_TIME_ZONE: Cell<bool> = const { Cell::new(false) };
    static LOGGED_FAILURE: Cell<Option<rusqlite::Error>> = const { Cell::new(None) };
    static WAITS_FOR_DESCRIPTORS: Cell<bool> = const { Cell::new(true) };
}

/// Sets the time that SQL sees on this thread, and returns the previous time. While a time is set,
/// `'localtime'` and `'utc'` fail.
pub(crate) fn replace_clock(time: Option<u64>) -> Option<u64> {
    CLOCK.replace(time)
}

/// Whether SQL on this thread has asked for the time zone since the previous call.
pub(crate) fn take_time_zone_refusal() -> bool {
    HAS_REFUSED_TIME_ZONE.take()
}

/// While `run` is running, SQLite fails at once on this thread if no file descriptor is free.
pub(crate) fn without_waiting_for_descriptors<R>(run: impl FnOnce() -> R) -> R {
    WAITS_FOR_DESCRIPTORS.set(false);
    let result = run();
    WAITS_FOR_DESCRIPTORS.set(true);
    result
}

/// How many bytes all connections of this process have allocated.
pub(crate) fn memory_used() -> i64 {
    // SAFETY: The function has no arguments, and may be called from any thread at any time.
    unsafe { ffi::sqlite3_memory_used() }
}

pub(crate) fn set_last_insert_rowid(connection: &Connection, rowid: i64) {
    // SAFETY: The handle is valid for as long as the connection is.
    unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), rowid) }
}

/// Replaces `zeroblob` with a copy that asks [`sizes::admit_blob`] first. A function that goes
/// through rusqlite would have to allocate the zeros, and would read its argument differently.
pub(crate) fn install_zeroblob(connection: &Connection) -> rusqlite::Result<()> {
    unsafe extern "C" fn zeroblob(
        context: *mut ffi::sqlite3_context, _count: c_int, arguments: *mut *mut ffi::sqlite3_value,
    ) {
        // SAFETY: SQLite passes a valid context, and the one argument that we have asked for.
        unsafe {
            let bytes = ffi::sqlite3_value_int64(*arguments).max(0).cast_unsigned();
            // Both calls fail the statement if the blob is too big.
            if sizes::admit_blob(bytes) {
                ffi::sqlite3_result_zeroblob64(context, bytes);
            } else {
                ffi::sqlite3_result_error_toobig(context);
            }
        }
    }
    // SAFETY: The connection is open, and the function has no data that would need a destructor.
    let code = unsafe {
        ffi::sqlite3_create_function_v2(
            connection.handle(),
            c"zeroblob".as_ptr(),
            1,
            PURE.bits(),
            null_mut(),
            Some(zeroblob),
            None,
            None,
            None,
        )
    };
    match code {
        ffi::SQLITE_OK => Ok(()),
        _ => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

/// Opens a connection that uses our clock, and whose fsyncs reach the disk.
pub(crate) fn open(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(install);
    let connection = Connection::open_with_flags_and_vfs(path, flags, VFS)?;
    // On macOS, a plain fsync leaves the data in the drive's cache, where a power cut loses it.
    connection.execute_batch("PRAGMA fullfsync = ON; PRAGMA checkpoint_fullfsync = ON")?;
    Ok(connection)
}

/// Registers our VFS and our replacements for `open` and `localtime`. If this fails, [`open`] reports
/// that there is no such VFS.
fn install() {
    type LocalTime = unsafe extern "C" fn(*const c_void, *mut c_void) -> c_int;
    /// The mode of `SQLITE_TESTCTRL_LOCALTIME_FAULT` in which SQLite calls a replacement.
    const REPLACE: c_int = 2;
    // SAFETY: The default VFS lives as long as the process, and so do our copy and its name. Its
    // methods only use the fields that we have copied. The test control takes an int and a function
    // of this type, in all versions of SQLite that `Cargo.toml` allows. SQLite casts the system call
    // named "open" back to the type that `open_file` has.
    unsafe {
        let Some(default) = ffi::sqlite3_vfs_find(null()).as_ref() else { return };
        let vfs = ffi::sqlite3_vfs {
            zName: VFS.as_ptr(),
            pNext: null_mut(),
            xCurrentTimeInt64: Some(current_time),
            ..*default
        };
        #[cfg(unix)]
        if let Some(set_system_call) = default.xSetSystemCall {
            type Open = unsafe extern "C" fn(*const c_char, c_int, c_int) -> c_int;
            let open = std::mem::transmute::<Open, unsafe extern "C" fn()>(open_file);
            set_system_call(ffi::sqlite3_vfs_find(null()), c"open".as_ptr(), Some(open));
        }
        ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 0);
        ffi::sqlite3_test_control(
            ffi::SQLITE_TESTCTRL_LOCALTIME_FAULT,
            REPLACE,
            local_time as LocalTime,
        );
    }
}

/// Stands in for the C library's `open`, and waits if the process has run out of file descriptors.
/// Otherwise a burst of clients would stop the node at the next call that needs a temporary file.
///
/// Replacing our VFS's `xOpen` would not be enough. SQLite bypasses `xOpen` for the WAL index, and
/// for directories, whose fsync it silently skips if it cannot open them. The price is that this
/// hook applies to the whole process, so the application's other databases wait too.
#[cfg(unix)]
unsafe extern "C" fn open_file(path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    /// SQLite's own `open` is compiled for files above 2 GiB, even on a 32-bit system.
    const LARGE_FILE: c_int = cfg_select! { target_os = "linux" => libc::O_LARGEFILE, _ => 0 };
    thread_local! {
        static ABANDONED_PATH: Cell<*const c_char> = const { Cell::new(null()) };
    }
    // If SQLite cannot open a file for writing, it at once tries again for reading. If we have just
    // given up waiting for a descriptor, we fail that second attempt too. It would double the wait,
    // and might give SQLite a file that it cannot write.
    if ABANDONED_PATH.replace(null()) == path && flags & libc::O_ACCMODE == libc::O_RDONLY {
        return -1;
    }
    // SAFETY: SQLite passes a valid C string, and `open` takes its mode as an int.
    let open = || match unsafe { libc::open(path, flags | LARGE_FILE, mode) } {
        -1 => Err(std::io::Error::last_os_error()),
        descriptor => Ok(descriptor),
    };
    if !WAITS_FOR_DESCRIPTORS.get() {
        return open().unwrap_or(-1);
    }
    little_raft_methods::macros::open_patiently(open).unwrap_or_else(|error| {
        // SQLite only says "unable to open database file", so we log the real cause.
        if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) {
            log::error!("SQLite has given up waiting for a file descriptor: {error}");
            if flags & libc::O_ACCMODE == libc::O_RDWR {
                ABANDONED_PATH.set(path);
            }
        }
        -1
    })
}

unsafe extern "C" fn current_time(_vfs: *mut ffi::sqlite3_vfs, time: *mut i64) -> c_int {
    // A read only gets a recent time if we tell the node that the read has asked for the time.
    little_raft_methods::now();
    let millis = CLOCK.get().unwrap_or_default() / 1000;
    // SAFETY: SQLite passes a valid pointer.
    unsafe { time.write(UNIX_EPOCH + millis.cast_signed()) };
    ffi::SQLITE_OK
}

/// Stands in for the C library's `localtime`, and returns 0 on success. SQLite has only one such
/// hook for the whole process, so the application's other databases must get the real thing.
unsafe extern "C" fn local_time(time: *const c_void, fields: *mut c_void) -> c_int {
    if CLOCK.get().is_some() {
        HAS_REFUSED_TIME_ZONE.set(true);
        return 1;
    }
    // SAFETY: SQLite passes valid pointers to a `time_t` and a `struct tm`.
    unsafe {
        #[cfg(unix)]
        return c_int::from(libc::localtime_r(time.cast(), fields.cast()).is_null());
        #[cfg(windows)]
        return libc::localtime_s(fields.cast(), time.cast());
    }
}

/// Runs a statement. If it fails because of this machine, the error says so.
///
/// An extension runs statements of its own, and may report their failure as a plain `SQLITE_ERROR`.
/// The client would then be told that its write has failed, while the other nodes apply it. But
/// SQLite also passes each failure to its error log, which we listen to once an extension is
/// loaded.
pub(crate) fn unmask<R>(run: impl FnOnce() -> rusqlite::Result<R>) -> rusqlite::Result<R> {
    LOGGED_FAILURE.take();
    run().map_err(|error| match LOGGED_FAILURE.take() {
        Some(failure) if !is_of_machine(&error) => failure,
        _ => error,
    })
}

fn listen_to_error_log() {
    type Log = extern "C" fn(*mut c_void, c_int, *const c_char);
    extern "C" fn log(_argument: *mut c_void, code: c_int, _message: *const c_char) {
        if code != ffi::SQLITE_OK && CLOCK.get().is_some() {
            let error = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            if is_of_machine(&error) {
                LOGGED_FAILURE.set(Some(error));
            }
        }
    }
    // SAFETY: This option takes a function of this type and its argument, and may be set at any
    // time.
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_LOG, log as Log, null_mut::<c_void>()) };
}

/// Whether a `COMMIT` would fail now, because of a deferred foreign key.
pub(crate) fn has_deferred_violations(connection: &Connection) -> bool {
    let mut current = 0;
    let mut highest = 0;
    // SAFETY: The connection is open, and no other thread can use it while we borrow it.
    unsafe {
        ffi::sqlite3_db_status(
            connection.handle(),
            ffi::SQLITE_DBSTATUS_DEFERRED_FKS,
            &mut current,
            &mut highest,
            0,
        );
    }
    current != 0
}

/// An extension that is written in C and linked into the program, for
/// [`Extensions::load`](crate::Extensions::load).
#[derive(Clone, Copy, Debug)]
pub struct NativeExtension {
    entry_point: RawAutoExtension,
}

impl NativeExtension {
    /// [sqlite-vec](https://github.com/asg017/sqlite-vec), for searching vectors. This needs the
    /// feature `sqlite-vec`.
    #[cfg(feature = "sqlite-vec")]
    pub fn sqlite_vec() -> NativeExtension {
        // SAFETY: The `sqlite_vec` crate compiles the entry point with `SQLITE_CORE`, but declares
        // it without its parameters.
        unsafe {
            NativeExtension::new(std::mem::transmute::<unsafe extern "C" fn(), RawAutoExtension>(
                sqlite_vec::sqlite3_vec_init,
            ))
        }
    }

    /// Any other extension.
    ///
    /// # Safety
    /// `entry_point` must belong to an extension which was compiled with `SQLITE_CORE`. We pass it
    /// no table of SQLite's functions, so it has to call them directly.
    pub unsafe fn new(entry_point: RawAutoExtension) -> NativeExtension {
        NativeExtension { entry_point }
    }

    pub(crate) fn load(self, connection: &Connection) -> rusqlite::Result<()> {
        static LISTEN: Once = Once::new();
        LISTEN.call_once(listen_to_error_log);
        let mut message = null_mut();
        // SAFETY: Whoever called `new` vouches for the function. The function leaves `message`
        // null, or points it to a string from SQLite's allocator, which is ours to free.
        unsafe {
            let code = (self.entry_point)(connection.handle(), &mut message, null());
            let text = (!message.is_null())
                .then(|| CStr::from_ptr(message).to_string_lossy().into_owned());
            ffi::sqlite3_free(message.cast());
            match code {
                ffi::SQLITE_OK => Ok(()),
                _ => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), text)),
            }
        }
    }
}
