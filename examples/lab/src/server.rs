//! A minimal web server for the page's files.

use crate::page::{FILES, PageFile};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

/// An HTTP request, without its headers.
#[derive(Debug)]
pub struct Request {
    /// Normally `GET`. The page's tests also use `POST`.
    pub method: String,
    /// The path, without the query string.
    pub path: String,
    /// The body. The server reads only the first megabyte of a request.
    pub body: Vec<u8>,
}

/// Serves the page until the program is stopped.
///
/// # Errors
/// If a connection cannot be accepted.
pub fn serve(listener: &TcpListener) -> io::Result<()> {
    for stream in listener.incoming() {
        let stream = stream?;
        // Browsers open connections in advance and may not use them for a while, so each one needs
        // its own thread.
        thread::spawn(move || {
            if let Ok(request) = receive(&stream) {
                let _ = respond(&stream, find(&request.path));
            }
        });
    }
    Ok(())
}

/// Looks up the file for a path.
pub fn find(path: &str) -> Option<&'static PageFile> {
    let name = path.trim_start_matches('/');
    let name = if name.is_empty() { FILES[0].name } else { name };
    FILES.iter().find(|file| file.name == name)
}

/// Reads one request.
///
/// # Errors
/// If the request is incomplete, or the browser is silent for ten seconds.
pub fn receive(stream: &TcpStream) -> io::Result<Request> {
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut reader = BufReader::new(stream.take(1 << 20));
    let mut first = String::new();
    reader.read_line(&mut first)?;
    let mut words = first.split_whitespace();
    let method = words.next().unwrap_or_default().to_string();
    let path = words.next().unwrap_or_default();
    let path = path.split('?').next().unwrap_or_default().to_string();
    let mut length = 0;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if line.trim().is_empty() {
            break;
        }
        if let Some((name, value)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = Vec::new();
    reader.take(length).read_to_end(&mut body)?;
    Ok(Request { method, path, body })
}

/// Sends a file, or a 404 response if there is none.
///
/// # Errors
/// If the browser has closed the connection.
pub fn respond(mut stream: &TcpStream, file: Option<&PageFile>) -> io::Result<()> {
    let missing = PageFile { name: "", mime: "text/plain", content: b"There is no such file.\n" };
    let status = if file.is_some() { "200 OK" } else { "404 Not Found" };
    let PageFile { mime, content, .. } = file.unwrap_or(&missing);
    let length = content.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: {mime}\r\nContent-Length: {length}\r\n\
         Cache-Control: no-cache\r\nConnection: close\r\n\r\n"
    )?;
    stream.write_all(content)?;
    stream.flush()
}
