//! Fuzzes the rewriting of requests, with hyper as the reference for their framing.
//!
//! The first line of an input has the sizes of the reads, one in each byte. `0` is a pause.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    convert::{Infallible, identity},
    io,
    ops::Range,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    executor::{LocalPool, LocalSpawner},
    task::LocalSpawnExt as _,
};
use holdfast_proto::fuzz::first_line;
use http::{HeaderMap, Method, StatusCode, Version, uri::Authority};
use http_body_util::{BodyExt as _, Empty};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{rt::TokioIo, server::conn::auto};
use tokio::io::{AsyncRead, ReadBuf};

use crate::lenient::LenientStream;

/// Exceeds any input, even if all of it is encoded.
const WHOLE: usize = 512 << 10;
const SIZES_MAX: usize = 16;
const LINE_BREAKS_MAX: usize = 256;
/// hyper's limit.
const TARGET_BYTES_MAX: usize = 65_534;
/// The scanner does not follow a `Content-Length` on a longer line.
const LENGTH_LINE_BYTES_MAX: usize = 40;
/// The preface, and empty settings.
const HTTP2_START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// Sends the rest of the input as an HTTP/1 connection. Returns whether hyper accepts all of it.
pub fn http1(input: &[u8]) -> bool {
    let (sizes, sent) = read_sizes(input);
    // hyper parses all the empty lines before a request again after each read.
    let mut line_breaks = sent.split(|byte| !matches!(byte, b'\r' | b'\n'));
    if line_breaks.any(|run| run.len() > LINE_BREAKS_MAX) {
        return false;
    }
    let rewritten = rewrite(sent, &sizes);
    let (expected, reference) = encode_queries(sent);
    assert_same_start(&rewritten, &expected);

    let client = Client::new(sent, &sizes);
    let lenient = serve(client, LenientStream::new, Version::HTTP_11, || ());
    assert_eq!(lenient.requests, reference.requests);
    // An encoded fragment can make a target too long.
    if rewritten.len() <= TARGET_BYTES_MAX || !sent.contains(&b'#') {
        let direct = serve(
            Client::new(sent, &[WHOLE]),
            identity,
            Version::HTTP_11,
            || (),
        );
        let start = lenient.requests.get(..direct.requests.len());
        assert_eq!(start, Some(&direct.requests[..]));
    }
    lenient.is_ok && lenient.complete() > 0
}

/// Sends the rest of the input as HTTP/2 frames, which are separated by `|`. Each has a byte for its
/// type, its flags and its stream, and then its payload. Returns whether hyper accepts every request.
pub fn http2(input: &[u8]) -> bool {
    let (sizes, frames) = read_sizes(input);
    let mut sent = HTTP2_START.to_vec();
    // The requests that `h2` accepts before an error depend on the reads, so it gets one frame at a time.
    let mut frame_sizes = vec![sent.len(), 0];
    let mut streams = BTreeSet::new();
    for frame in frames.split(|byte| *byte == b'|') {
        if let [kind, flags, stream, ref payload @ ..] = *frame {
            sent.extend(&(payload.len() as u32).to_be_bytes()[1..]);
            sent.extend([kind, flags, 0, 0, 0, stream]);
            sent.extend(payload);
            frame_sizes.extend([FRAME_HEAD_BYTES + payload.len(), 0]);
            streams.extend((kind == HEADERS).then_some(stream));
        }
    }
    let rewritten = rewrite(&sent, &sizes);
    assert_eq!(rewritten.len(), sent.len());
    assert_same_start(&rewritten, &replace_lists(&sent));

    let client = || Client::new(&sent, &frame_sizes);
    let lenient = serve(client(), LenientStream::new, Version::HTTP_2, || ());
    if rewritten != sent {
        let direct = serve(client(), identity, Version::HTTP_2, || ());
        assert_none_lost(&direct, &lenient);
    }
    !streams.is_empty() && lenient.complete() == streams.len()
}

fn read_sizes(input: &[u8]) -> (Vec<usize>, &[u8]) {
    let (line, rest) = first_line(input);
    let sizes = line.iter().map(|byte| usize::from(byte ^ b'0'));
    // The last size ensures progress.
    (sizes.take(SIZES_MAX).chain([1]).collect(), rest)
}

/// Returns what hyper would read, and checks that the sizes of reads and buffers do not affect it.
fn rewrite(sent: &[u8], sizes: &[usize]) -> Vec<u8> {
    let whole = read_all(sent, &[WHOLE], &[sent.len() + 1]);
    // The longer cycle gives each read another buffer in each round.
    let buffer_sizes = [sizes, &[255]].concat();
    for reads in [sizes, &[WHOLE]] {
        let split = read_all(sent, reads, &buffer_sizes);
        assert_same_start(&split, &whole);
        assert_eq!(split.len(), whole.len());
    }
    whole
}

/// Reads from a client that keeps the connection open, so that bytes which are held back are missed.
fn read_all(sent: &[u8], sizes: &[usize], buffer_sizes: &[usize]) -> Vec<u8> {
    // The buffer's earlier contents must be neither scanned nor changed.
    const FILLED: &[u8] = b"?<\n";
    let mut client = Client::new(sent, sizes);
    client.stays_open = true;
    let wire = client.wire.clone();
    let mut stream = LenientStream::new(client);
    let mut context = Context::from_waker(Waker::noop());
    let mut read = Vec::new();
    for size in buffer_sizes.iter().cycle() {
        let mut bytes = vec![0; FILLED.len() + size];
        let mut buffer = ReadBuf::new(&mut bytes);
        buffer.put_slice(FILLED);
        let polled = Pin::new(&mut stream).poll_read(&mut context, &mut buffer);
        let (before, new) = buffer.filled().split_at(FILLED.len());
        assert_eq!(before, FILLED);
        assert_eq!(new.is_empty(), polled.is_pending() || *size == 0);
        read.extend_from_slice(new);
        assert!(read.len() <= 3 * sent.len(), "the output does not end");
        if wire.borrow_mut().resume() && wire.borrow().unread().is_empty() {
            break;
        }
    }
    read
}

#[track_caller]
fn assert_same_start(actual: &[u8], expected: &[u8]) {
    let shown = actual.escape_ascii();
    let wanted = expected.escape_ascii();
    assert!(actual.starts_with(expected), "{shown}\nis not\n{wanted}");
}

/// Returns the correct bytes of the HTTP/1 requests that hyper accepts, and hyper's view of them.
///
/// hyper reads a byte at a time. When it has a whole request, the next one therefore starts at the
/// first unread byte, and its query is encoded there.
fn encode_queries(sent: &[u8]) -> (Vec<u8>, Served) {
    let client = Client::new(sent, &[1]);
    let wire = client.wire.clone();
    wire.borrow_mut().encode_next_query();
    let accepted = Rc::new(RefCell::new(Vec::new()));
    let output = accepted.clone();
    let mut is_followed = true;
    let served = serve(client, identity, Version::HTTP_11, move || {
        let mut wire = wire.borrow_mut();
        let mut output = output.borrow_mut();
        let request = &wire.bytes[output.len()..wire.read];
        is_followed &= has_plain_framing(request);
        output.extend_from_slice(request);
        if is_followed {
            wire.encode_next_query();
        }
    });
    (accepted.take(), served)
}

/// Returns whether the scanner must find the end of this request.
fn has_plain_framing(request: &[u8]) -> bool {
    let request = request.trim_ascii_start().to_ascii_lowercase();
    let lines = request.split_inclusive(|byte| *byte == b'\n');
    let mut head = lines.take_while(|line| !matches!(*line, b"\r\n" | b"\n"));
    !head.any(|line| {
        line.starts_with(b"transfer-encoding:")
            || line.starts_with(b"content-length:") && line.len() > LENGTH_LINE_BYTES_MAX
    })
}

/// Returns the correct bytes of an HTTP/2 connection, up to its first malformed header block.
fn replace_lists(sent: &[u8]) -> Vec<u8> {
    let mut expected = sent.to_vec();
    let mut checked = HTTP2_START.len();
    while checked < sent.len() {
        let Some((positions, end)) = header_block(sent, checked) else {
            break;
        };
        let mut block = Vec::from_iter(positions.iter().map(|at| sent[*at]));
        let Some(authorities) = plain_authorities(&block) else {
            break;
        };
        for authority in authorities {
            replace_list(&mut block[authority]);
        }
        for (at, byte) in positions.into_iter().zip(block) {
            expected[at] = byte;
        }
        // The first block decides whether the connection is scanned.
        if checked == HTTP2_START.len() && expected == sent {
            return expected;
        }
        checked = end;
    }
    expected.truncate(checked);
    expected
}

fn replace_list(authority: &mut [u8]) {
    if let Some(comma) = authority.iter().position(|byte| *byte == b',')
        && comma + 1 < authority.len()
    {
        authority[comma..].fill(b'x');
        authority[comma] = b'@';
    }
}

/// Returns the positions of the next header block's bytes, and the end of its last frame.
fn header_block(sent: &[u8], mut at: usize) -> Option<(Vec<usize>, usize)> {
    let mut positions = Vec::new();
    while let [high, middle, low, kind, flags, ..] = sent[at..] {
        let mut start = at + FRAME_HEAD_BYTES;
        at = start + u32::from_be_bytes([0, high, middle, low]) as usize;
        let mut end = at;
        if kind == HEADERS && flags & PADDED != 0 {
            end = end.checked_sub(usize::from(*sent[start..end].first()?))?;
            start += 1;
        }
        if kind == HEADERS && flags & PRIORITY != 0 {
            start += 5;
        }
        if matches!(kind, HEADERS | CONTINUATION) {
            sent.get(start..end)?;
            positions.extend(start..end);
            if flags & END_HEADERS != 0 {
                return Some((positions, at));
            }
        }
    }
    Some((positions, at)).filter(|(positions, _)| positions.is_empty())
}

/// Returns the values of the `:authority` fields that are written as two plain literals.
fn plain_authorities(block: &[u8]) -> Option<Vec<Range<usize>>> {
    let string = |at: &mut usize| {
        let is_plain = *block.get(*at)? < 0x80;
        let length = hpack_integer(block, at, 7)?;
        *at += length;
        (*at <= block.len()).then_some(is_plain.then_some(*at - length..*at))
    };
    let mut authorities = Vec::new();
    let mut at = 0;
    while let Some(first) = block.get(at) {
        let (bits, is_literal) = match first.leading_zeros() {
            0 => (7, false),
            1 => (6, true),
            2 => (5, false),
            _ => (4, true),
        };
        let index = hpack_integer(block, &mut at, bits)?;
        if is_literal {
            let name = if index == 0 { string(&mut at)? } else { None };
            let value = string(&mut at)?;
            if name.is_some_and(|name| block[name] == *b":authority") {
                authorities.extend(value);
            }
        }
    }
    Some(authorities)
}

/// Reads an integer of at most five bytes, like `h2`.
fn hpack_integer(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut bytes = block[*at..].iter().inspect(|_| *at += 1);
    let mask = (1 << bits) - 1;
    let mut value = usize::from(*bytes.next()?) & mask;
    if value < mask {
        return Some(value);
    }
    for (shift, byte) in [0, 7, 14, 21].into_iter().zip(bytes) {
        value += usize::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Checks that each HTTP/2 request which works without the rewriting is the same with it, except for
/// an authority with a comma.
fn assert_none_lost(direct: &Served, lenient: &Served) {
    let mut seen = lenient.requests.iter();
    let complete = direct.requests.iter().filter(|sent| sent.body.is_some());
    for request in complete {
        let mut replaced = request.clone();
        if let Some(authority) = &mut replaced.authority {
            replace_list(authority);
            // As in `[a,b]`, which names no host.
            if Authority::try_from(&authority[..]).is_err() {
                return;
            }
        }
        if !seen.any(|seen| seen == request || *seen == replaced) {
            // `h2` ignores the frames of a stream that it refused. Now they can end the connection.
            let is_new = |seen: &Request| !direct.requests.iter().any(|old| old.has_head_of(seen));
            let has_more = lenient.requests.iter().any(is_new);
            assert!(
                has_more && !lenient.is_ok,
                "{request:?} is not in {:?}",
                lenient.requests
            );
            return;
        }
    }
}

/// The requests that hyper has parsed from one connection, and how that ended.
struct Served {
    requests: Vec<Request>,
    is_ok: bool,
}

#[derive(Clone, Debug, PartialEq)]
struct Request {
    method: Method,
    scheme: Option<String>,
    authority: Option<Vec<u8>>,
    target: Option<String>,
    version: Version,
    headers: HeaderMap,
    /// The body and the trailers, if they are complete.
    body: Option<(Bytes, Option<HeaderMap>)>,
}

impl Served {
    fn complete(&self) -> usize {
        let bodies = self.requests.iter().flat_map(|request| &request.body);
        bodies.count()
    }
}

impl Request {
    fn new(head: http::request::Parts) -> Self {
        Self {
            method: head.method,
            scheme: head.uri.scheme().map(ToString::to_string),
            authority: head.uri.authority().map(|name| name.as_str().into()),
            target: head.uri.path_and_query().map(ToString::to_string),
            version: head.version,
            headers: head.headers,
            body: None,
        }
    }

    fn has_head_of(&self, other: &Self) -> bool {
        (&self.authority, &self.target, &self.headers)
            == (&other.authority, &other.target, &other.headers)
    }
}

/// Serves a connection to its end, and calls `after_request` between each request and its response.
/// A pause lasts until hyper has nothing else to do.
fn serve<S: AsyncRead + Unpin + 'static>(
    client: Client,
    wrap: fn(Client) -> S,
    version: Version,
    after_request: impl FnMut() + 'static,
) -> Served {
    let requests = Rc::new(RefCell::new(Vec::new()));
    let shared = (requests.clone(), Rc::new(RefCell::new(after_request)));
    let service = service_fn(move |request: http::Request<Incoming>| {
        let (requests, after_request) = shared.clone();
        let (head, body) = request.into_parts();
        let index = requests.borrow().len();
        requests.borrow_mut().push(Request::new(head));
        async move {
            if let Ok(body) = body.collect().await {
                let trailers = body.trailers().cloned();
                requests.borrow_mut()[index].body = Some((body.to_bytes(), trailers));
            }
            after_request.borrow_mut()();
            // A successful `CONNECT` would end the connection.
            let mut response = http::Response::new(Empty::<Bytes>::new());
            *response.status_mut() = StatusCode::NOT_FOUND;
            Ok::<_, Infallible>(response)
        }
    });
    let mut pool = LocalPool::new();
    let mut builder = auto::Builder::new(Executor(pool.spawner()));
    // Without `half_close`, hyper reads ahead. Whether a head fits a smaller buffer depends on the reads.
    builder.http1().half_close(true).max_buf_size(WHOLE);
    if version < Version::HTTP_2 {
        builder = builder.http1_only();
    }
    let wire = client.wire.clone();
    let stream = TokioIo::new(tokio::io::join(wrap(client), tokio::io::sink()));
    let connection = builder.serve_connection(stream, service).into_owned();
    let ended = pool.spawner().spawn_local_with_handle(connection);
    pool.run_until_stalled();
    while wire.borrow_mut().resume() {
        pool.run_until_stalled();
    }
    let ended = ended.expect("the pool is running").now_or_never();
    Served {
        requests: requests.take(),
        is_ok: ended.expect("the connection does not stall").is_ok(),
    }
}

#[derive(Clone)]
struct Executor(LocalSpawner);

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        self.0.spawn_local(future).expect("the pool is running");
    }
}

/// Sends bytes in reads of the given sizes, which repeat.
struct Client {
    wire: Rc<RefCell<Wire>>,
    sizes: std::iter::Cycle<std::vec::IntoIter<usize>>,
    /// The rest of the current read, if the buffer was too small for it.
    left: usize,
    stays_open: bool,
}

struct Wire {
    bytes: Vec<u8>,
    read: usize,
    /// The reader that waits for the end of a pause.
    paused: Option<Waker>,
}

impl Client {
    fn new(sent: &[u8], sizes: &[usize]) -> Self {
        let wire = Wire {
            bytes: sent.to_vec(),
            read: 0,
            paused: None,
        };
        Self {
            wire: Rc::new(RefCell::new(wire)),
            sizes: Vec::from(sizes).into_iter().cycle(),
            left: 0,
            stays_open: false,
        }
    }
}

impl AsyncRead for Client {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let client = self.get_mut();
        let mut wire = client.wire.borrow_mut();
        if client.left == 0 && wire.paused.is_none() {
            client.left = client.sizes.next().unwrap_or(WHOLE);
        }
        if client.left == 0 || client.stays_open && wire.unread().is_empty() {
            wire.paused = Some(context.waker().clone());
            return Poll::Pending;
        }
        let taken = client.left.min(buffer.remaining()).min(wire.unread().len());
        buffer.put_slice(&wire.unread()[..taken]);
        wire.read += taken;
        client.left -= taken;
        Poll::Ready(Ok(()))
    }
}

impl Wire {
    fn unread(&self) -> &[u8] {
        &self.bytes[self.read..]
    }

    /// Ends a pause, and returns whether there was one.
    fn resume(&mut self) -> bool {
        self.paused.take().map(Waker::wake).is_some()
    }

    /// Encodes the query of the request that starts at the first unread byte. That includes any
    /// fragment, which hyper drops.
    fn encode_next_query(&mut self) {
        let request = self.unread().trim_ascii_start();
        let (line, _) = first_line(request);
        let Some(mark) = line.iter().position(|byte| *byte == b'?') else {
            return;
        };
        let mut encoded = Vec::new();
        for byte in &line[mark..] {
            match byte {
                b'"' => encoded.extend(b"%22"),
                b'<' => encoded.extend(b"%3C"),
                b'>' => encoded.extend(b"%3E"),
                _ => encoded.push(*byte),
            }
        }
        let start = self.bytes.len() - request.len();
        self.bytes.splice(start + mark..start + line.len(), encoded);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        replay("http1", super::http1);
        replay("http2", super::http2);
    }
}
