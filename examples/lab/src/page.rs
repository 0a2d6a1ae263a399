//! The page's files, which are embedded in the program.

use std::{fs, io, path::Path};

/// One file of the page.
#[derive(Debug)]
pub struct PageFile {
    /// Its name.
    pub name: &'static str,
    /// Its MIME type.
    pub mime: &'static str,
    /// What it contains.
    pub content: &'static [u8],
}

macro_rules! file {
    ($name:literal, $mime:literal) => {
        PageFile { name: $name, mime: $mime, content: include_bytes!(concat!("../page/", $name)) }
    };
}

/// All of the page's files. The first one is the page itself.
pub static FILES: &[PageFile] = &[
    file!("index.html", "text/html; charset=utf-8"),
    file!("style.css", "text/css; charset=utf-8"),
    file!("main.js", "text/javascript; charset=utf-8"),
    file!("simulation.js", "text/javascript; charset=utf-8"),
    file!("cluster.js", "text/javascript; charset=utf-8"),
    file!("logs.js", "text/javascript; charset=utf-8"),
    file!("panels.js", "text/javascript; charset=utf-8"),
    file!("elements.js", "text/javascript; charset=utf-8"),
    file!("lab.wasm", "application/wasm"),
];

/// Writes the page into a directory, so that any web server can serve it.
///
/// # Errors
/// If the directory or a file in it cannot be written.
pub fn write(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for file in FILES {
        fs::write(dir.join(file.name), file.content)?;
    }
    Ok(())
}
