//! Answers leading GETs and MGETs from the input buffer, for as long as their answers are plain.
//!
//! This stage only succeeds. A command that would wait or fail is left in the input, uncharged and
//! uncounted, for `reads`.

use bytes::Bytes;
use holdfast_cache::{
    dispatch::{SMALL_BATCH_BYTES, SMALL_VALUE_BYTES},
    read::hits::{HitBatch, PlainAnswer, STAGED_KEYS, StagedKey},
};
use holdfast_proto::{
    Token,
    database::{self, Database},
    limits::{BATCH_KEYS_MAX, KEY_BYTES_MAX},
};
use holdfast_request::{Admission, Delivery, Recorder, ReplySpace, auth::Subject};
use holdfast_telemetry::methods::Method;
use smallvec::SmallVec;

use super::{
    FLUSH_BYTES, Pipeline,
    output::{Output, SHARED_BYTES_MIN},
};
use crate::{
    Resp,
    input::in_place,
    reply::{Protocol, Reply, blob, length},
    session::Tracking,
};

/// A command whose keys are staged.
#[derive(Clone, Copy, Default)]
struct StagedCommand {
    is_mget: bool,
    keys: usize,
    /// Its length in the input.
    bytes: usize,
}

/// Answers the commands of one batch.
pub(super) struct HitWriter<'a> {
    batch: HitBatch<'a>,
    admission: &'a Admission,
    recorder: Recorder<'a>,
    space: &'a mut ReplySpace,
    output: &'a mut Output,
    protocol: Protocol,
    commands: u64,
    hits: usize,
    misses: usize,
}

impl Pipeline {
    /// Returns whether any command was answered. The replies must be sent before `space` is dropped.
    pub(super) fn answer_hits(&mut self, space: &mut ReplySpace) -> bool {
        if !self.may_answer_hits() {
            return false;
        }
        let input = self.input.unparsed();
        if let Some(redirector) = &mut self.redirector
            && first_key(input).is_some_and(|key| redirector.may_redirect(&self.session, key))
        {
            return false;
        }
        self.session.renew(&mut self.admission);
        let protocol = self.session.protocol;
        let Some(token) = self.session.token_for_any_key() else {
            return false;
        };
        self.output.reserve();
        let batch = self.resp.cache.hits().batch(token);
        let mut writer = HitWriter::new(batch, &self.admission, space, &mut self.output, protocol);
        let bytes = writer.answer_all(input);
        if bytes == 0 {
            return false;
        }
        writer.finish(&self.resp, token);
        drop(writer);
        self.consume_hits(bytes);
        true
    }

    #[inline]
    pub(super) fn may_answer_hits(&self) -> bool {
        read_header(&mut self.input.unparsed()).is_some()
            && self.queued.is_empty()
            && self.restriction.is_none()
            && self.session.database == Database::DEFAULT
            && !self.transaction.is_open()
            && !self.subscriptions.is_active()
            && (self.session.tracking.as_deref()).is_none_or(Tracking::ignores_reads)
    }

    /// Removes the commands that were answered from the input.
    #[inline]
    pub(super) fn consume_hits(&mut self, bytes: usize) {
        self.input.consume(bytes);
        if let Some(redirector) = &mut self.redirector {
            redirector.advance(!self.input.unparsed().is_empty());
        }
        self.client.set_sentinel(false);
        self.session.caller.note_request();
    }
}

impl<'a> HitWriter<'a> {
    #[inline]
    pub(super) fn new(
        batch: HitBatch<'a>,
        admission: &'a Admission,
        space: &'a mut ReplySpace,
        output: &'a mut Output,
        protocol: Protocol,
    ) -> Self {
        Self {
            batch,
            admission,
            recorder: admission.recorder(),
            space,
            output,
            protocol,
            commands: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Answers a GET of a key that is not staged.
    pub(super) fn local_get(&mut self, key: &[u8]) -> Option<()> {
        let key = self
            .batch
            .stage(key)
            .filter(|_| self.output.len() < FLUSH_BYTES)?;
        self.get(&key)?;
        self.commands += 1;
        Some(())
    }

    /// Answers a GET with the value that a holder has returned.
    pub(super) fn remote_get(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<()> {
        self.admit(value.map_or(0, <[u8]>::len), SMALL_VALUE_BYTES)?;
        if let Some(value) = value {
            self.hits += 1;
            blob(self.output.tail(), b'$', value);
        } else {
            self.write_miss();
        }
        self.record_get(key, value.is_some());
        self.commands += 1;
        Some(())
    }

    /// Counts the answers, and makes `session` require what the local ones reflect.
    #[inline]
    pub(super) fn finish(&self, resp: &Resp, session: &mut Token) {
        self.batch.extend_session(session);
        resp.stats.commands(self.commands);
        resp.stats.lookups(self.hits, self.misses);
    }

    /// Returns the length of the commands that were answered.
    fn answer_all(&mut self, input: &[u8]) -> usize {
        let mut keys: SmallVec<_, STAGED_KEYS> = SmallVec::new();
        let mut answers = Vec::new();
        let mut commands = [StagedCommand::default(); STAGED_KEYS];
        let mut answered = 0;
        while answered < input.len() {
            let (mut rest, mut count) = (&input[answered..], 0);
            keys.clear();
            while keys.len() < STAGED_KEYS
                && let Some(command) = self.stage(rest, &mut keys)
            {
                (commands[count], count, rest) = (command, count + 1, &rest[command.bytes..]);
            }
            if count == 0 {
                break;
            }
            self.batch.prefetch(&keys);
            let mut keys = &keys[..];
            for command in &commands[..count] {
                let own;
                (own, keys) = keys.split_at(command.keys);
                let done = match own {
                    _ if self.output.len() >= FLUSH_BYTES => None,
                    [key] if !command.is_mget => self.get(key),
                    _ => self.mget(own, &mut answers),
                };
                if done.is_none() {
                    return answered;
                }
                self.commands += 1;
                answered += command.bytes;
            }
        }
        answered
    }

    /// Begins the lookups of the first command in `input`.
    #[inline]
    fn stage<'k>(
        &mut self,
        input: &'k [u8],
        keys: &mut SmallVec<StagedKey<'k>, STAGED_KEYS>,
    ) -> Option<StagedCommand> {
        let mut rest = input;
        let (is_mget, count) = read_header(&mut rest)?;
        for _ in 0..count {
            let key = readable_key(&mut rest, self.admission)?;
            keys.push(self.batch.stage(key)?);
        }
        Some(StagedCommand {
            is_mget,
            keys: count,
            bytes: input.len() - rest.len(),
        })
    }

    #[inline]
    fn get(&mut self, key: &StagedKey<'_>) -> Option<()> {
        let answer = self.batch.look_up(key);
        let answer = answer.as_ref()?;
        if answer.string_bytes()? > SMALL_VALUE_BYTES {
            self.reserve_value(answer)?;
        }
        self.admission.try_charge().then_some(())?;
        self.write(key, answer);
        self.record_get(key.key, answer.view.is_some());
        Some(())
    }

    /// Reserves space for a large value, which the reply sends in place.
    fn reserve_value(&mut self, answer: &PlainAnswer) -> Option<()> {
        let view = answer.view.as_ref()?;
        let (version, value) = (view.version(), view.value()?);
        let (space, admission) = (&mut *self.space, self.admission);
        let has_space = space.try_add_value(admission, (version, &value), Delivery::InPlace, None);
        has_space.then_some(())
    }

    #[inline]
    fn record_get(&mut self, key: &[u8], is_hit: bool) {
        let state = if is_hit { "FRESH" } else { "MISS" };
        let subject = || Subject::Key(Bytes::copy_from_slice(key));
        self.recorder.record_read(Method::GET, state, subject);
    }

    fn mget(&mut self, keys: &[StagedKey<'_>], answers: &mut Vec<PlainAnswer>) -> Option<()> {
        let mut bytes = 0;
        answers.clear();
        for key in keys {
            bytes += answers.push_mut(self.batch.look_up(key)?).string_bytes()?;
        }
        if bytes > FLUSH_BYTES || !self.batch.is_atomic() {
            return None;
        }
        self.admit(bytes, SMALL_BATCH_BYTES)?;
        length(self.output.tail(), b'*', keys.len());
        let hits_before = self.hits;
        for (key, answer) in keys.iter().zip(answers) {
            self.write(key, answer);
        }
        let hits = self.hits - hits_before;
        self.recorder.count_keys(hits, keys.len() - hits);
        self.recorder
            .record_read(Method::BATCH_GET, "", || Subject::Keys(keys.len()));
        Some(())
    }

    /// Reserves space for a reply that exceeds `small` bytes, and charges its command.
    #[inline]
    fn admit(&mut self, bytes: usize, small: usize) -> Option<()> {
        let has_space = bytes <= small || self.space.try_add(self.admission, bytes, None);
        (has_space && self.admission.try_charge()).then_some(())
    }

    #[inline]
    fn write(&mut self, key: &StagedKey<'_>, answer: &PlainAnswer) {
        self.batch.accept(key, answer);
        let Some(view) = &answer.view else {
            return self.write_miss();
        };
        self.hits += 1;
        match view.value_slice() {
            value if value.len() < SHARED_BYTES_MIN => blob(self.output.tail(), b'$', value),
            _ => self.output.push_value(view.value().unwrap_or_default()),
        }
    }

    #[inline]
    fn write_miss(&mut self) {
        self.misses += 1;
        Reply::Null.write(self.protocol, self.output.tail());
    }
}

/// Takes a GET or MGET from `input` up to its first key. Returns whether it is an MGET, and its number
/// of keys.
#[inline]
pub(super) fn read_header(input: &mut &[u8]) -> Option<(bool, usize)> {
    let keys = in_place::word_count(input)? - 1;
    match (in_place::word(input)?, keys) {
        (b"GET" | b"get", 1) => Some((false, keys)),
        (b"MGET" | b"mget", 1..=BATCH_KEYS_MAX) => Some((true, keys)),
        _ => None,
    }
}

/// Takes a key from `input`, if it is valid and the client may read it.
#[inline]
pub(super) fn readable_key<'k>(input: &mut &'k [u8], admission: &Admission) -> Option<&'k [u8]> {
    let is_valid = |key: &[u8]| key.len() <= KEY_BYTES_MAX && !database::is_reserved(key);
    in_place::word(input).filter(|key| is_valid(key) && admission.may_read(key))
}

fn first_key(mut input: &[u8]) -> Option<&[u8]> {
    read_header(&mut input)?;
    in_place::word(&mut input)
}
