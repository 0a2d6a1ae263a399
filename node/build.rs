//! Prepares the guide in `docs/` for rustdoc.
//!
//! The pages link to each other by file name, as in `[backups](operations.md#backups)`. That works
//! when you read them in the repository, but on docs.rs each page is a module, and the link would
//! be dead. So we copy the pages to `OUT_DIR`, from where `lib.rs` includes them, and rewrite their
//! links on the way. A link to another page becomes an intra-doc link, which rustdoc checks. A link
//! to any other file leads into the repository.

use std::path::PathBuf;
use std::{env, fs, io};

/// Where the pages are in the repository.
const GUIDE: &str = "node/docs";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=docs");
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    for entry in fs::read_dir("docs")? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "md") {
            let page = fs::read_to_string(entry.path())?;
            fs::write(out_dir.join(entry.file_name()), rewrite_links(&page))?;
        }
    }
    Ok(())
}

fn rewrite_links(page: &str) -> String {
    let mut rewritten = String::new();
    let mut rest = page;
    while let Some((before, after)) = rest.split_once("](")
        && let Some((before, text)) = before.rsplit_once('[')
        && let Some((target, after)) = after.split_once(')')
    {
        rewritten += before;
        rewritten += &rewrite_link(text, target);
        rest = after;
    }
    rewritten + rest
}

fn rewrite_link(text: &str, target: &str) -> String {
    let (file, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
    if file.is_empty() || file.contains("://") {
        return format!("[{text}]({target})");
    }
    if let Some(page) = file.strip_suffix(".md")
        && !page.contains('/')
    {
        // `async` is a keyword, so it cannot be the name of a module.
        let module = if page == "async" { "asynchronous".into() } else { page.replace('-', "_") };
        return format!("[{text}](crate::guide::{module}{anchor})");
    }
    let path = path_in_repository(file);
    match env!("CARGO_PKG_REPOSITORY") {
        "" => format!("{text} (`{path}` in the repository)"),
        repository => format!("[{text}]({repository}/blob/HEAD/{path}{anchor})"),
    }
}

/// Resolves a path that is relative to the guide.
fn path_in_repository(file: &str) -> String {
    let mut path: Vec<&str> = GUIDE.split('/').collect();
    for part in file.split('/') {
        if part == ".." {
            path.pop();
        } else {
            path.push(part);
        }
    }
    path.join("/")
}
