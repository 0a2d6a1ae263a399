//! Builds the page's WebAssembly module, and checks whether the one in the repository is up to
//! date.
//!
//! We keep `page/lab.wasm` in the repository, so that you can serve the page without installing the
//! compiler's WebAssembly target. Different compiler versions produce different bytes, so we cannot
//! check the module by rebuilding it. Instead, `page/lab.wasm.sources` lists the files that it was
//! built from, with their checksums. Those leave out the comments, so that editing one needs no new
//! build. The price is that the line numbers in the module's panic messages may be a little off.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, fs, io};

const TARGET: &str = "wasm32-unknown-unknown";
/// The functions that the page calls.
const EXPORTS: [&str; 3] = ["prepare", "call", "answer"];
/// The directories that contain the module's sources.
const SOURCES: [&str; 2] = ["little_raft/src", "examples/lab/src/simulation"];
const MODULE: &str = "examples/lab/page/lab.wasm";
const LIST: &str = "examples/lab/page/lab.wasm.sources";

/// The root of the repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Lists the module and its sources, with their checksums.
///
/// # Errors
/// If a file cannot be read.
pub fn sources() -> io::Result<String> {
    let root = root();
    let mut paths = vec![PathBuf::from(MODULE)];
    for dir in SOURCES {
        let mut names = Vec::new();
        for file in fs::read_dir(root.join(dir))? {
            names.push(Path::new(dir).join(file?.file_name()));
        }
        names.sort();
        paths.extend(names);
    }
    let mut lines = String::new();
    for path in paths {
        let checksum = if path.extension() == Some(OsStr::new("rs")) {
            checksum_of_code(&fs::read_to_string(root.join(&path))?)
        } else {
            crc32fast::hash(&fs::read(root.join(&path))?)
        };
        lines += &format!("{checksum:08x} {}\n", path.display());
    }
    Ok(lines.replace('\\', "/"))
}

/// The CRC-32 of Rust source, without the lines that are blank or only hold a comment. It also
/// ignores the kind of line ending, because Git may check files out differently on Windows.
pub fn checksum_of_code(source: &str) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for line in source.lines() {
        let code = line.trim_start();
        if !code.is_empty() && !code.starts_with("//") {
            hasher.update(line.as_bytes());
            hasher.update(b"\n");
        }
    }
    hasher.finalize()
}

/// Whether the module in the repository was built from the current sources.
///
/// # Errors
/// If a file cannot be read.
pub fn is_current() -> io::Result<bool> {
    let list = fs::read_to_string(root().join(LIST))?.replace('\r', "");
    Ok(list == sources()?)
}

fn run(command: &mut Command) -> io::Result<Output> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(output);
    }
    let program = command.get_program().display();
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program} has failed:\n{errors}")))
}

/// Builds the module, and returns its size in bytes.
///
/// # Errors
/// If the WebAssembly target is not installed, or the sources don't compile.
pub fn build() -> io::Result<usize> {
    let root = root().canonicalize()?;
    let dir = root.join("target/lab");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let home = env::var("CARGO_HOME").or_else(|_| env::var("HOME").map(|home| home + "/.cargo"));
    // The module never needs random numbers from the host. Panic messages contain the paths of
    // source files, so we strip this machine's directories from them.
    let mut flags = vec!["--cfg=getrandom_backend=\"unsupported\"".to_string()];
    flags.push(format!("--remap-path-prefix={}=", root.display()));
    if let Ok(home) = home {
        flags.push(format!("--remap-path-prefix={home}="));
    }
    run(Command::new(cargo)
        .current_dir(&root)
        .args(["rustc", "--release", "--lib", "--package", "lab", "--target", TARGET])
        // The library's `timer` dependency brings in functions for browsers, which an ordinary
        // module would export. From a static library, the linker only takes what is needed.
        .args(["--crate-type", "staticlib"])
        .env("CARGO_TARGET_DIR", &dir)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\u{1f}"))
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "s")
        .env("CARGO_PROFILE_RELEASE_PANIC", "abort")
        .env("CARGO_PROFILE_RELEASE_DEBUG", "0")
        .env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "1"))
    .map_err(|error| {
        io::Error::other(format!("{error}\nIf the target is missing: rustup target add {TARGET}"))
    })?;
    let module = root.join(MODULE);
    let mut linker = Command::new(linker(&rustc)?);
    linker.args(["-flavor", "wasm", "--no-entry", "--gc-sections", "--strip-all", "-O2"]);
    linker.args(EXPORTS.map(|name| format!("--export={name}")));
    linker.arg(dir.join(TARGET).join("release/liblab.a")).arg("-o").arg(&module);
    run(&mut linker)?;
    let small = without_custom_sections(&fs::read(&module)?);
    fs::write(&module, &small)?;
    fs::write(root.join(LIST), sources()?)?;
    Ok(small.len())
}

/// Removes the custom sections, which browsers don't need. They make up a third of the module, and
/// are meant for a tool that we don't use.
fn without_custom_sections(module: &[u8]) -> Vec<u8> {
    let (header, mut rest) = module.split_at(8);
    let mut small = header.to_vec();
    while let [kind, content @ ..] = rest {
        // The section's length follows in LEB128: seven bits per byte, least significant first.
        let mut length = 0;
        let mut digits = 0;
        for byte in content {
            length |= usize::from(byte & 0x7f) << (7 * digits);
            digits += 1;
            if byte & 0x80 == 0 {
                break;
            }
        }
        let (section, next) = rest.split_at(1 + digits + length);
        if *kind != 0 {
            small.extend(section);
        }
        rest = next;
    }
    small
}

/// The path of the linker that ships with the compiler.
fn linker(rustc: &OsStr) -> io::Result<PathBuf> {
    let dir = run(Command::new(rustc).args(["--print", "target-libdir"]))?;
    let dir = PathBuf::from(String::from_utf8_lossy(&dir.stdout).trim());
    Ok(dir.with_file_name("bin").join(format!("rust-lld{}", env::consts::EXE_SUFFIX)))
}
