//! CLIENT TRACKING, CACHING and TRACKINGINFO.

use bytes::Bytes;

use crate::{
    reply::{CommandError, Protocol, Reply},
    session::{Session, Tracking, TrackingMode},
};

/// `CLIENT TRACKING ON|OFF [OPTIN] [OPTOUT] [NOLOOP]`
pub(super) fn switch(
    session: &mut Session,
    state: &[u8],
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    session.require_authentication()?;
    match state.to_ascii_uppercase().as_slice() {
        b"ON" => turn_on(session, options)?,
        b"OFF" => session.tracking = None,
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(Reply::OK)
}

/// `CLIENT CACHING YES|NO`
pub(super) fn caching(session: &mut Session, choice: &[u8]) -> Result<Reply, CommandError> {
    let tracking = session.tracking.as_mut().ok_or(CommandError::Message(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
    ))?;
    match (choice.to_ascii_uppercase().as_slice(), tracking.mode) {
        (b"YES", TrackingMode::OptIn) | (b"NO", TrackingMode::OptOut) => {
            tracking.has_exception = true;
            Ok(Reply::OK)
        }
        (b"YES", _) => Err(CommandError::Message(
            "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
        )),
        (b"NO", _) => Err(CommandError::Message(
            "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
        )),
        _ => Err(CommandError::SYNTAX),
    }
}

/// `CLIENT TRACKINGINFO`
pub(super) fn info(session: &Session) -> Reply {
    let mut flags = vec!["off"];
    if let Some(tracking) = &session.tracking {
        flags = match (tracking.mode, tracking.has_exception) {
            (TrackingMode::All, _) => vec!["on"],
            (TrackingMode::OptIn, false) => vec!["on", "optin"],
            (TrackingMode::OptIn, true) => vec!["on", "optin", "caching-yes"],
            (TrackingMode::OptOut, false) => vec!["on", "optout"],
            (TrackingMode::OptOut, true) => vec!["on", "optout", "caching-no"],
        };
        flags.extend(tracking.skips_own_changes.then_some("noloop"));
    }
    let flags = flags.into_iter().map(Reply::text).collect();
    Reply::Map(vec![
        ("flags", Reply::Set(flags)),
        ("redirect", Reply::Integer(redirect_id(session))),
        ("prefixes", Reply::Array(Vec::new())),
    ])
}

/// Returns the ID of the client that receives the invalidations: 0 for this one, and -1 for none.
pub(super) fn redirect_id(session: &Session) -> i64 {
    if session.tracking.is_some() { 0 } else { -1 }
}

/// Returns the error for a subcommand of CLIENT that MULTI cannot queue. It would run after the block's
/// reads, and so could not apply to them.
pub(super) fn refusal_in_multi(subcommand: &[u8]) -> Option<Reply> {
    let mut names = ["TRACKING", "CACHING"].into_iter();
    let name = names.find(|name| subcommand.eq_ignore_ascii_case(name.as_bytes()))?;
    Some(Reply::error(format!(
        "ERR CLIENT {name} inside MULTI is not allowed; send it before MULTI"
    )))
}

fn turn_on(session: &mut Session, options: &[Bytes]) -> Result<(), CommandError> {
    let (mode, skips_own_changes) = parse_options(options)?;
    if session.protocol == Protocol::Two {
        return Err(CommandError::Message(
            "ERR Holdfast supports tracking only in RESP3; send HELLO 3 first",
        ));
    }
    let start = || Box::new(Tracking::new(&session.resp, mode));
    let tracking = session.tracking.get_or_insert_with(start);
    if are_opposites(tracking.mode, mode) {
        return Err(CommandError::Message(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    tracking.has_exception &= tracking.mode == mode;
    tracking.mode = mode;
    tracking.skips_own_changes = skips_own_changes;
    Ok(())
}

/// Returns the mode, and whether NOLOOP is given.
fn parse_options(options: &[Bytes]) -> Result<(TrackingMode, bool), CommandError> {
    let (mut mode, mut is_noloop) = (TrackingMode::All, false);
    for option in options {
        let chosen = match option.to_ascii_uppercase().as_slice() {
            b"OPTIN" => TrackingMode::OptIn,
            b"OPTOUT" => TrackingMode::OptOut,
            b"NOLOOP" => {
                is_noloop = true;
                continue;
            }
            b"BCAST" | b"PREFIX" => {
                return Err(CommandError::Message(
                    "ERR Holdfast does not support BCAST and PREFIX; omit them to track the keys that this connection reads",
                ));
            }
            b"REDIRECT" => {
                return Err(CommandError::Message(
                    "ERR Holdfast does not support REDIRECT; send HELLO 3, and receive the invalidations on this connection",
                ));
            }
            _ => return Err(CommandError::SYNTAX),
        };
        if are_opposites(mode, chosen) {
            return Err(CommandError::Message(
                "ERR You can't specify both OPTIN mode and OPTOUT mode",
            ));
        }
        mode = chosen;
    }
    Ok((mode, is_noloop))
}

fn are_opposites(one: TrackingMode, other: TrackingMode) -> bool {
    one != other && one != TrackingMode::All && other != TrackingMode::All
}
