//! An incremental HTTP/1.1 request parser.
//!
//! A [`Parser`] is fed bytes as they arrive and reports how many it consumed. It yields a request's head first, so that the
//! request can be rejected before its body arrives, and then the complete body. `httparse` runs only once the end of the head
//! has been found, which keeps parsing linear even if the head arrives one byte at a time.
//!
//! Ambiguously framed requests are rejected to prevent request smuggling (RFC 9112, sections 6.3 and 11.2): a proxy might
//! disagree with this server about where the next request starts.

use super::response::{Response, bad};
use crate::sessions::QUICK_BYTES_MAX;
use crate::util::secret::Secret;

/// Maximum size of a head, including the request line and all headers, in bytes.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of headers.
const HEADERS_MAX: usize = 64;
/// Maximum size of a body, in bytes. The largest event payload is 9 KiB.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Maximum length of a chunk size line, in bytes. Chunk extensions are allowed but rare.
const SIZE_LINE_BYTES_MAX: usize = 256;

/// A request without its body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) method: String,
    /// Path and query as the client sent them.
    pub(super) target: String,
    /// All headers except those that carry credentials, with lowercase names.
    pub(super) headers: Fields,
    /// The bearer token from `Authorization`, or the value of Consul's `X-Consul-Token`.
    pub(super) token: Option<Secret>,
    /// Whether the connection stays open after the response.
    pub(super) keep_alive: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(super) expects_continue: bool,
    pub(super) has_body: bool,
}

/// An ordered list of name-value pairs, used for headers and query parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Fields(pub(super) Vec<(String, String)>);

impl Fields {
    /// The first value with this name.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    /// All values with this name.
    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let fields = self.0.iter().filter(move |(known, _)| known == name);
        fields.map(|(_, value)| &**value)
    }
}

/// The result of parsing a client's bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed {
    /// More bytes are needed.
    Incomplete,
    /// The head of a request. Its body follows, even if it is empty.
    Head(Box<Head>),
    /// The body, which completes the request.
    Body(Vec<u8>),
}

/// The parser state. The length of a chunked body is not known in advance (RFC 9112, section 7.1).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Expect {
    #[default]
    Head,
    /// The remaining bytes of the body or the current chunk. A chunk is followed by CRLF.
    Data { left: usize, chunked: bool },
    /// A chunk size line.
    ChunkSize,
    /// Trailers, which are ignored, and the empty line that ends them. Holds the remaining byte limit.
    Trailers(usize),
}

/// Splits a client's bytes into requests.
#[derive(Debug, Default)]
pub(super) struct Parser {
    expect: Expect,
    /// Number of bytes already searched for the end of an incomplete head.
    looked_at: usize,
    body: Vec<u8>,
}

impl Parser {
    /// Whether the body being received is large or of unknown length.
    pub(super) const fn is_long(&self) -> bool {
        match self.expect {
            Expect::Data { left, chunked } => chunked || self.body.len() + left > QUICK_BYTES_MAX,
            _ => true,
        }
    }

    /// Returns the memory used by a partially received body, in bytes.
    pub(super) const fn body_bytes(&self) -> usize {
        self.body.capacity()
    }

    /// Parses unconsumed input, and returns the number of bytes consumed along with the result.
    ///
    /// If any bytes were consumed, call this again immediately with the remainder. Otherwise, call it again once more input has
    /// arrived.
    pub(super) fn advance(&mut self, input: &[u8]) -> Result<(usize, Parsed), Response> {
        match self.expect {
            Expect::Head => self.advance_head(input),
            Expect::Data { left, chunked } if left > 0 || !chunked => {
                let taken = input.len().min(left);
                self.body
                    .extend_from_slice(input.get(..taken).unwrap_or_default());
                let left = left - taken;
                self.expect = Expect::Data { left, chunked };
                Ok((taken, self.end_if(left == 0 && !chunked)))
            }
            _ => self.advance_line(input),
        }
    }

    /// Parses one framing line of a chunked body.
    fn advance_line(&mut self, input: &[u8]) -> Result<(usize, Parsed), Response> {
        let longest = match self.expect {
            Expect::Trailers(left) => left,
            _ => SIZE_LINE_BYTES_MAX,
        };
        let Some(line) = next_line(input, longest)? else {
            return Ok((0, Parsed::Incomplete));
        };
        let used = line.len() + END_OF_LINE.len();
        self.expect = match self.expect {
            Expect::Trailers(_) if line.is_empty() => return Ok((used, self.end_if(true))),
            Expect::Trailers(left) => Expect::Trailers(left.saturating_sub(used)),
            Expect::ChunkSize => match chunk_size(line)? {
                0 => Expect::Trailers(HEAD_BYTES_MAX),
                size if size > BODY_BYTES_MAX - self.body.len() => return Err(body_too_large()),
                left => Expect::Data {
                    left,
                    chunked: true,
                },
            },
            _ if line.is_empty() => Expect::ChunkSize,
            _ => return Err(bad("a chunk is longer than its declared size")),
        };
        Ok((used, Parsed::Incomplete))
    }

    fn end_if(&mut self, is_whole: bool) -> Parsed {
        if !is_whole {
            return Parsed::Incomplete;
        }
        self.expect = Expect::Head;
        Parsed::Body(std::mem::take(&mut self.body))
    }

    fn advance_head(&mut self, input: &[u8]) -> Result<(usize, Parsed), Response> {
        // Skip empty lines before a request (RFC 9112, 2.2).
        let skipped = input
            .iter()
            .take_while(|byte| matches!(byte, b'\r' | b'\n'));
        let skipped = skipped.count();
        let input = input.get(skipped..).unwrap_or_default();
        // Fail early, because a client that speaks another protocol may never send a blank line.
        if input
            .first()
            .is_some_and(|first| !first.is_ascii_alphabetic())
        {
            return Err(bad("not an HTTP request; HTTPS is not supported"));
        }
        let Some(length) = find_head_end(input, self.looked_at) else {
            if input.len() > HEAD_BYTES_MAX {
                return Err(too_long());
            }
            self.looked_at = input.len();
            return Ok((skipped, Parsed::Incomplete));
        };
        self.looked_at = 0;
        if length > HEAD_BYTES_MAX {
            return Err(too_long());
        }
        let (head, expect) = read_head(input.get(..length).unwrap_or_default())?;
        self.expect = expect;
        Ok((skipped + length, Parsed::Head(Box::new(head))))
    }
}

fn too_long() -> Response {
    let message =
        format!("the request line and headers exceed the limit of {HEAD_BYTES_MAX} bytes");
    Response::error("431 Request Header Fields Too Large", &message)
}

/// Returns the length of the head at the start of `input`, including the blank line. The first `looked_at` bytes are known not
/// to contain a complete terminator.
fn find_head_end(input: &[u8], looked_at: usize) -> Option<usize> {
    // The terminator may start within the last three bytes already searched.
    let from = looked_at.saturating_sub(3);
    let rest = input.get(from..)?;
    let ends = |(at, _): (usize, &u8)| {
        let after = rest.get(at + 1..)?;
        let length = match after {
            [b'\n', ..] => 1,
            [b'\r', b'\n', ..] => 2,
            _ => return None,
        };
        Some(from + at + 1 + length)
    };
    let line_ends = rest.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
    line_ends.filter_map(ends).next()
}

fn read_head(bytes: &[u8]) -> Result<(Head, Expect), Response> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) => return Err(bad("the request headers are incomplete")),
        Err(httparse::Error::TooManyHeaders) => {
            let message = format!("too many headers; the limit is {HEADERS_MAX}");
            return Err(Response::error(
                "431 Request Header Fields Too Large",
                &message,
            ));
        }
        Err(error) => return Err(bad(format!("not an HTTP request: {error}"))),
    }
    let is_1_1 = request.version == Some(1);
    let mut head = Head {
        method: request.method.unwrap_or_default().to_owned(),
        target: request.path.unwrap_or_default().to_owned(),
        ..Head::default()
    };
    for header in request.headers.iter() {
        let (name, value) = (header.name.to_ascii_lowercase(), header.value.trim_ascii());
        match &*name {
            // Other schemes are ignored, because they carry credentials meant for a proxy.
            "authorization" => {
                head.token = head.token.or_else(|| bearer_token(value).map(secret));
            }
            "x-consul-token" => head.token = Some(secret(value)),
            _ => {
                let value = String::from_utf8_lossy(value).into_owned();
                head.headers.0.push((name, value));
            }
        }
    }
    for name in ["host", "content-length", "transfer-encoding"] {
        if head.headers.all(name).nth(1).is_some() {
            return Err(bad(format!("duplicate {name} header")));
        }
    }
    if is_1_1 && head.headers.get("host").is_none() {
        return Err(bad("HTTP/1.1 requests must have a Host header"));
    }
    let is_close = |option: &str| option.trim().eq_ignore_ascii_case("close");
    let closes = head
        .headers
        .all("connection")
        .any(|value| value.split(',').any(is_close));
    head.keep_alive = is_1_1 && !closes;
    if let Some(expected) = head.headers.get("expect") {
        if !expected.eq_ignore_ascii_case("100-continue") {
            let message = "the only supported expectation is \"100-continue\"";
            return Err(Response::error("417 Expectation Failed", message));
        }
        head.expects_continue = is_1_1;
    }
    let length = head
        .headers
        .get("content-length")
        .map(body_length)
        .transpose()?;
    let expect = match head.headers.get("transfer-encoding") {
        None => Expect::Data {
            left: length.unwrap_or_default(),
            chunked: false,
        },
        Some(coding) if !coding.eq_ignore_ascii_case("chunked") => {
            let message = "the only supported transfer encoding is \"chunked\"";
            return Err(Response::error("501 Not Implemented", message));
        }
        Some(_) if length.is_some() || !is_1_1 => {
            return Err(bad(
                "Transfer-Encoding cannot be used with Content-Length or HTTP/1.0",
            ));
        }
        Some(_) => Expect::ChunkSize,
    };
    head.has_body = expect == Expect::ChunkSize || length.is_some_and(|length| length > 0);
    Ok((head, expect))
}

/// Returns the error response for an oversized body.
fn body_too_large() -> Response {
    let message = format!("the request body exceeds the limit of {BODY_BYTES_MAX} bytes");
    Response::error("413 Content Too Large", &message)
}

fn body_length(value: &str) -> Result<usize, Response> {
    // `parse` would accept a plus sign.
    if value.is_empty() || !value.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(bad("Content-Length is not a number"));
    }
    let length = value.parse().ok();
    length
        .filter(|length| *length <= BODY_BYTES_MAX)
        .ok_or_else(body_too_large)
}

/// Converts a token to a secret. Auth tokens are UTF-8, so invalid UTF-8 is treated as an empty token.
fn secret(token: &[u8]) -> Secret {
    std::str::from_utf8(token).unwrap_or_default().into()
}

/// Extracts the token from `Bearer TOKEN`. The scheme is case-insensitive (RFC 9110, section 11.1).
fn bearer_token(value: &[u8]) -> Option<&[u8]> {
    const SCHEME: &[u8] = b"bearer ";
    let (scheme, token) = value.split_at_checked(SCHEME.len())?;
    scheme
        .eq_ignore_ascii_case(SCHEME)
        .then(|| token.trim_ascii())
}

const END_OF_LINE: &[u8] = b"\r\n";

/// Returns the next line without its CRLF, or `None` if the line is incomplete. Other control characters except tabs are
/// rejected, because a proxy might treat them as line endings.
fn next_line(input: &[u8], longest: usize) -> Result<Option<&[u8]>, Response> {
    let is_special = |byte: &u8| byte.is_ascii_control() && *byte != b'\t';
    let Some(end) = input.iter().take(longest).position(is_special) else {
        return if input.len() >= longest {
            Err(bad("a chunk header or trailer is too long"))
        } else {
            Ok(None)
        };
    };
    let (line, rest) = input.split_at(end);
    if rest.starts_with(END_OF_LINE) {
        Ok(Some(line))
    } else if rest == b"\r" {
        Ok(None)
    } else {
        Err(bad(
            "a chunk header or trailer contains a control character",
        ))
    }
}

/// Parses a chunk size line: a hexadecimal size, optionally followed by a semicolon and extensions.
fn chunk_size(line: &[u8]) -> Result<usize, Response> {
    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default();
    let digits = digits.trim_ascii_end();
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_hexdigit);
    let text = std::str::from_utf8(digits).ok().filter(|_| is_number);
    let text = text.ok_or_else(|| bad("the chunk size is not a hexadecimal number"))?;
    usize::from_str_radix(text, 16).map_err(|_| body_too_large())
}
