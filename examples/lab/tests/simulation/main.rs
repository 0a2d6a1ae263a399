//! The cluster behind the page, without a browser.

mod lessons;
mod requests;
mod runs;
