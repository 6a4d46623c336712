//! Threads with their own single-threaded runtime. A task stays on its thread, so only the closure
//! that creates it must be `Send`.

use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// A task may hang in a read from a broken disk. The process must still be able to end.
const STOP_TIME_MAX: Duration = Duration::from_secs(3);
const STACK_BYTES_DEFAULT: usize = 2 << 20;

/// The runtime's code is compiled again for each type of task, so most tasks have this one.
pub type Task = Pin<Box<dyn Future<Output = ()>>>;

type CreateTask<C> = Box<dyn FnOnce(C) -> Task + Send>;

/// Starts tasks on one thread, from any thread. Each task gets a clone of that thread's `C`.
#[derive(Clone, Debug)]
pub struct Spawner<C = ()>(mpsc::UnboundedSender<CreateTask<C>>);

/// The receiving end of a [`Spawner`].
pub struct TaskQueue<C>(mpsc::UnboundedReceiver<CreateTask<C>>);

/// Dropping it cancels its tasks, and waits until the thread has ended.
pub struct AsyncThread {
    spawner: Spawner,
    stop: Option<oneshot::Sender<()>>,
    /// Reports whether the runtime has started, and closes when the thread ends.
    status: std::sync::mpsc::Receiver<io::Result<()>>,
}

impl<C: Clone + 'static> Spawner<C> {
    pub fn with_queue() -> (Spawner<C>, TaskQueue<C>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Spawner(sender), TaskQueue(receiver))
    }

    /// Does nothing if the thread has ended.
    pub fn spawn<F>(&self, create: impl FnOnce(C) -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let _ = self.0.send(Box::new(|context| Box::pin(create(context))));
    }

    /// Starts a task at once, and returns its result. That is an error if the thread ends first.
    /// Dropping the receiver cancels the task.
    pub fn call<F>(
        &self,
        create: impl FnOnce(C) -> F + Send + 'static,
    ) -> oneshot::Receiver<F::Output>
    where
        F: Future<Output: Send> + 'static,
    {
        let (mut sender, receiver) = oneshot::channel();
        self.spawn(|context| async move {
            tokio::select! {
                result = create(context) => drop(sender.send(result)),
                () = sender.closed() => {}
            }
        });
        receiver
    }

    /// Whether the thread was stopped, or one of its tasks has panicked.
    pub fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

impl<C: Clone> TaskQueue<C> {
    /// Runs the tasks until one panics, or until no task and no spawner is left.
    pub async fn run(mut self, context: C) {
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some(create) = self.0.recv() => {
                    spawn_in(&mut tasks, create(context.clone()));
                }
                Some(ended) = tasks.join_next() => {
                    if ended.is_err() {
                        return;
                    }
                }
                else => return,
            }
        }
    }
}

impl AsyncThread {
    /// # Errors
    /// If the system refuses the thread, or the file descriptors of its runtime.
    pub fn start(name: &str) -> io::Result<AsyncThread> {
        AsyncThread::with_stack(name, STACK_BYTES_DEFAULT)
    }

    pub fn with_stack(name: &str, stack_bytes: usize) -> io::Result<AsyncThread> {
        let (spawner, tasks) = Spawner::with_queue();
        let (stop, stopped) = oneshot::channel();
        let (report, status) = std::sync::mpsc::channel();
        let run = move || match local_runtime() {
            Ok(runtime) => {
                let _ = report.send(Ok(()));
                block_on(&runtime, async {
                    tokio::select! {
                        () = tasks.run(()) => {}
                        _ = stopped => {}
                    }
                });
                // A name lookup that hangs must not keep the thread alive.
                runtime.shutdown_background();
            }
            Err(error) => drop(report.send(Err(error))),
        };
        std::thread::Builder::new().name(name.to_owned()).stack_size(stack_bytes).spawn(run)?;
        status.recv().map_err(io::Error::other)??;
        Ok(AsyncThread { spawner, stop: Some(stop), status })
    }

    pub fn spawner(&self) -> Spawner {
        self.spawner.clone()
    }
}

impl Drop for AsyncThread {
    fn drop(&mut self) {
        self.stop = None;
        let _ = self.status.recv_timeout(STOP_TIME_MAX);
    }
}

/// A runtime for the calling thread, with sockets and timers.
pub fn local_runtime() -> io::Result<LocalRuntime> {
    Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
}

/// Starts a task on the calling thread.
pub fn spawn_in(tasks: &mut JoinSet<()>, task: Task) {
    tasks.spawn_local(task);
}

/// Runs the tasks of the runtime until `main` ends.
pub fn block_on<T>(runtime: &LocalRuntime, main: impl Future<Output = T>) -> T {
    let mut result = None;
    run_scheduler(runtime, pin!(async { result = Some(main.await) }));
    result.expect("the future has ended")
}

fn run_scheduler(runtime: &LocalRuntime, main: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(main);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[tokio::test]
    async fn drop_frees_the_tasks_before_it_returns() {
        let thread = AsyncThread::start("other").expect("a thread");
        let resource = Arc::new(());
        let held = Arc::clone(&resource);
        let name = thread.spawner().call(|()| async {
            tokio::task::spawn_local(async move {
                let _held = held;
                std::future::pending::<()>().await;
            });
            std::thread::current().name().map(str::to_owned)
        });
        assert_eq!(name.await, Ok(Some("other".to_owned())));
        assert_eq!(Arc::strong_count(&resource), 2);
        drop(thread);
        assert_eq!(Arc::strong_count(&resource), 1);
    }

    #[tokio::test]
    async fn panic_of_a_task_ends_the_thread() {
        let thread = AsyncThread::start("other").expect("a thread");
        let spawner = thread.spawner();
        assert!(!spawner.has_ended());
        spawner.spawn(|()| async { panic!("on purpose") });
        let ended = tokio::time::timeout(Duration::from_secs(60), spawner.0.closed());
        ended.await.expect("the thread ends");
        assert!(spawner.has_ended());
    }
}
