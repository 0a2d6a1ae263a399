//! The files of the page, and the server.

use lab::page::{self, FILES};
use lab::{module, server};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::{fs, thread};

#[test]
fn the_module_is_current() {
    assert!(
        module::is_current().expect("the sources are readable"),
        "page/lab.wasm was not built from the present sources. Build it again: cargo run -p lab -- \
         compile"
    );
}

#[test]
fn only_a_change_of_the_code_calls_for_a_new_module() {
    let checksum = module::checksum_of_code("/// Old.\nconst A: u8 = 1;\n");
    assert_eq!(
        module::checksum_of_code("//! New.\n\n    // Too.\r\nconst A: u8 = 1;\r\n"),
        checksum
    );
    assert_ne!(module::checksum_of_code("/// Old.\nconst A: u8 = 2;\n"), checksum);
}

#[test]
fn the_page_is_small() {
    let size: usize = FILES.iter().map(|file| file.content.len()).sum();
    assert!(size < 1_000_000, "the page has {size} bytes");
}

#[test]
fn the_page_can_be_written_into_a_dir() {
    let dir = std::env::temp_dir().join(format!("lab-page-{}", std::process::id()));
    page::write(&dir.join("new")).expect("the directory is writable");
    for file in FILES {
        let written = fs::read(dir.join("new").join(file.name)).expect("the file is there");
        assert_eq!(written, file.content);
    }
    fs::remove_dir_all(dir).expect("the directory can be removed");
}

/// Sends a raw request, and returns the whole response.
fn ask(address: std::net::SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).expect("the server listens");
    stream.write_all(request).expect("the server reads");
    stream.shutdown(std::net::Shutdown::Write).expect("the connection is open");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).expect("the server answers");
    String::from_utf8_lossy(&answer).into_owned()
}

#[test]
fn the_server_sends_the_page_and_nothing_else() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it has an address");
    thread::spawn(move || server::serve(&listener));
    let page = ask(address, b"GET /?x=1 HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(page.starts_with("HTTP/1.1 200 OK\r\nContent-Type: text/html"), "{page}");
    assert!(page.contains("<title>Little Raft lab</title>"));
    assert!(ask(address, b"GET /lab.wasm HTTP/1.1\r\n\r\n").contains("application/wasm"));
    for path in ["/../Cargo.toml", "/etc/passwd", "/page/", "//"] {
        let answer = ask(address, format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes());
        let is_page = answer.contains("<title>");
        assert!(answer.starts_with("HTTP/1.1 404") || is_page, "{path}: {answer}");
    }
    assert_eq!(ask(address, b"\xff\xfe"), "");
    assert_eq!(ask(address, b""), "");
}
