//! Holds back the results of commands until the view is published. The requester runs on another
//! thread, and would otherwise read a view that lacks the effect of its own command.

use quorate_core::{CommandError, CommandOutcome};
use tokio::sync::oneshot;

use crate::pool::node::RequestError;

/// The channel for a command's result. Sending fails if the requester has stopped waiting.
pub(super) type Reply<T> = oneshot::Sender<Result<T, RequestError>>;

#[derive(Default)]
pub(super) struct Replies(Vec<Box<dyn FnOnce() + Send + Sync>>);

store::shows!(Replies {});

impl Replies {
    pub(super) fn add<T: Send + Sync + 'static>(
        &mut self,
        reply: Reply<T>,
        result: Result<T, RequestError>,
    ) {
        self.0.push(Box::new(move || drop(reply.send(result))));
    }

    pub(super) fn confirm(&mut self, reply: Reply<()>, done: Result<CommandOutcome, CommandError>) {
        self.add(reply, done.map(drop).map_err(RequestError::from));
    }

    pub(super) fn send_all(&mut self) {
        self.0.drain(..).for_each(|send| send());
    }
}
