//! Submits a connection's script or transaction, and follows it until it has a reply.

use holdfast_error::Error;
use holdfast_proto::{limits::DEADLINE_DEFAULT, v1};

use crate::{
    script::{
        bulk,
        job::{Job, JobEvent, JobResult, JobStep, WAITING, WITHDRAWN, timed_out},
        listing, queue,
    },
    session::Session,
};

/// Queues a job and waits for its result.
pub(super) async fn run(
    session: &mut Session,
    watches: Vec<v1::TxnCompare>,
    steps: Vec<JobStep>,
) -> JobResult {
    let (resp, mut deadline) = (session.resp.clone(), session.deadline.clone());
    resp.cache
        .router()
        .require_peers()
        .map_err(Error::not_applied)?;
    let (job, mut events) = Job::new(session, watches, steps);
    let control = job.control.clone();
    let place = queue::submit(&resp, job)?;
    let mut is_overdue = false;
    loop {
        match deadline.limit(events.recv()).await {
            Ok(Some(JobEvent::Finished {
                result,
                keys,
                token,
                buffers,
            })) => {
                if let Some(operation) = buffers {
                    session.keep_buffers(operation);
                }
                for (key, effect) in &keys {
                    session.wrote(key, &token);
                    session.invalidate(key, *effect);
                }
                return result;
            }
            Ok(Some(JobEvent::List(request))) => Box::pin(listing::answer(session, request)).await,
            Ok(Some(JobEvent::NeedsBulk { steps, refusal })) => {
                drop(place);
                let reply = Box::pin(bulk::run(session, steps, refusal)).await?;
                return Ok(Some(vec![reply]));
            }
            Err(_) if control.change(WAITING, WITHDRAWN) => return Err(timed_out()),
            // The commit runs until the latest deadline of its batch.
            Err(_) if !is_overdue => {
                (deadline, is_overdue) = (resp.clock.deadline(DEADLINE_DEFAULT), true);
            }
            Err(_) => return Err(Error::deadline().maybe_applied()),
            Ok(None) => {
                let error = Error::internal("a script failed to run", "its batch was dropped");
                return Err(if control.change(WAITING, WITHDRAWN) {
                    error.not_applied()
                } else {
                    error.maybe_applied()
                });
            }
        }
    }
}
