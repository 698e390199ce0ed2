//! Background tasks that end with their owner.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// A future whose type is erased. The compiler copies the body of an `async fn`, and of all that it
/// awaits, into each package that awaits it. An ordinary function that returns this ends that.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Like [`tokio::spawn`], whose code is compiled again for each type of future. It costs an
/// allocation, so paths that run for each request use the original.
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
