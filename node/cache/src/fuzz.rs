//! Fuzzes session tokens and scan cursors, which clients send back and can alter.

use bytes::Bytes;
use holdfast_proto::{Token, fuzz::first_line};

use crate::operations::scan::cursor_under;

/// Decodes the first line and the rest as two tokens, and as a prefix and a cursor. Returns whether
/// the first line is a token.
pub fn token(input: &[u8]) -> bool {
    let (first, second) = first_line(input);
    if let Some(cursor) = cursor_under(Bytes::copy_from_slice(second), first) {
        assert!(cursor.is_empty() || cursor[1..].starts_with(first));
    }

    let Ok(Some(token)) = Token::decode(first) else {
        return false;
    };
    check_encodings(&token);
    let Ok(Some(other)) = Token::decode(second) else {
        return true;
    };
    let [merged, reversed] = [(&token, &other), (&other, &token)].map(|(one, two)| {
        let mut merged = one.clone();
        merged.merge(two);
        merged
    });
    assert_eq!(merged, reversed);
    assert!(merged.covers(&token) && merged.covers(&other));
    check_encodings(&merged);

    // What a node does to the token of a read, at the positions of the other token.
    for (shard, revision) in other.seen() {
        let (start, required) = (token.watch_start(shard), token.revision(shard));
        let mut response = token.clone();
        response.narrow(shard, revision);
        assert_eq!(response.watch_start(shard), start);
        assert!((required.min(revision)..=required).contains(&response.revision(shard)));
        // A response's token has no lag before this.
        response.set_watch_start(shard, start);
        response.note_lag(shard, other.furthest_read(shard));
        assert!(response.watch_start(shard) <= start);
    }
    true
}

fn check_encodings(token: &Token) {
    assert_eq!(Token::decode(&token.encode()), Ok(Some(token.clone())));
    let decoded = Token::decode(&token.encode_for_read()).ok().flatten();
    let decoded = decoded.expect("an encoded token decodes");
    assert!(decoded.epoch() == token.epoch() && decoded.seen().eq(token.seen()));
}

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        replay("token", super::token);
    }
}
