//! Background tasks that end with their owner.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// A future whose type is erased. The compiler copies the body of an `async fn`, and of all that it
/// awaits, into each package that awaits it. Returning a `BoxFuture` avoids these copies.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Like [`tokio::spawn`], but boxes the future, so that tokio's task code is compiled only once.
/// Boxing costs an allocation, so code that runs for each request calls tokio directly.
pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(Box::pin(work) as BoxFuture<'static, ()>)
}

/// A task that is aborted when this value is dropped.
#[derive(Debug)]
pub struct Task(JoinHandle<()>);

impl Task {
    /// Starts a task. Must be called within a tokio runtime.
    pub fn start(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(spawn(work))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
