//! A thread that takes a disk's next job whenever it is idle, which covers nearly every write of the log.
//!
//! tokio's blocking pool rotates among its threads, and wakes one while it holds the lock that the thread needs first.
//! On a busy core that costs three more system calls and two more context switches per job.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use tokio::sync::oneshot;

type Work = Box<dyn FnOnce() + Send>;

/// The thread ends when this is dropped and its last job has finished.
#[derive(Debug)]
pub(super) struct Worker {
    is_idle: Arc<AtomicBool>,
    queue: mpsc::Sender<(Work, oneshot::Sender<()>)>,
}

impl Worker {
    pub(super) fn spawn() -> io::Result<Worker> {
        let (queue, jobs) = mpsc::channel::<(Work, oneshot::Sender<()>)>();
        let worker = Worker { is_idle: Arc::new(AtomicBool::new(true)), queue };
        let is_idle = Arc::clone(&worker.is_idle);
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            for (work, done) in jobs {
                work();
                is_idle.store(true, Ordering::Release);
                let _ = done.send(());
            }
        })?;
        Ok(worker)
    }

    /// Starts `work`, or returns it if the thread is busy, so that no job ever waits for another. The receiver fails
    /// if `work` panics, and the thread then stays busy.
    pub(super) fn try_start(&self, work: Work) -> Result<oneshot::Receiver<()>, Work> {
        if !self.is_idle.swap(false, Ordering::Acquire) {
            return Err(work);
        }
        let (done, finished) = oneshot::channel();
        self.queue.send((work, done)).map(|()| finished).map_err(|unsent| unsent.0.0)
    }
}
