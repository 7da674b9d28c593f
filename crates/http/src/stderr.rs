//! Standard error for a server, which must keep serving if the reader of its log stalls.
//!
//! After [`start`], lines wait in a queue for a thread that writes them. A full queue drops its oldest lines, so that the
//! reason for an exit is kept. `tracing-appender` drops the newest, bounds lines instead of bytes, and prints to standard
//! output, which may be the same pipe, if its flush times out.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{panic, thread};

use crate::caps;

static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// Starts the thread that writes to standard error. Until then, or if no thread can be started, callers write themselves.
pub fn start() {
    if QUEUE.get().is_none()
        && let Ok(queue) = Queue::spawn(io::stderr())
    {
        let _ = QUEUE.set(queue);
    }
}

/// Makes panics use the queue too, because a server outlives the panic of a task.
pub fn report_panics() {
    panic::set_hook(Box::new(|info| {
        let trace = Backtrace::capture();
        let trace = if trace.status() == BacktraceStatus::Captured { format!("\n{trace}") } else { String::new() };
        print_line(&format!("thread '{}' {info}{trace}", thread::current().name().unwrap_or("<unnamed>")));
    }));
}

/// Writes a line after those that are queued, and [flushes](flush) them. Errors are ignored.
pub fn print_line(line: &str) {
    let _ = Writer.write_all(format!("{line}\n").as_bytes());
    flush();
}

/// Waits a limited time until the queued lines are written, as long as the reader takes any.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(caps::STDERR_FLUSH_TIMEOUT, caps::STDERR_FLUSH_ROUNDS);
    }
}

/// Waits until the queue is at most half full, so that the caller's next lines displace none. Returns `false` if the
/// reader has stalled.
pub async fn has_room() -> bool {
    match QUEUE.get() {
        Some(queue) => queue.has_room().await,
        None => true,
    }
}

/// Returns the number of lines that were dropped or could not be written.
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.state().dropped)
}

/// Returns a writer for a log. Each write must be a whole line.
pub fn writer() -> impl Write {
    Writer
}

struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match QUEUE.get() {
            Some(queue) => queue.push(line),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    has_lines: Condvar,
    is_drained: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
    dropped: u64,
    written: u64,
    /// Whether a line is queued or being written.
    is_busy: bool,
    /// Whether a flush has timed out since the queue was last drained. Further ones then do not wait.
    is_stalled: bool,
}

impl State {
    fn pop(&mut self) -> Option<Box<[u8]>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }
}

impl Queue {
    fn spawn(out: impl Write + Send + 'static) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue::default());
        let shared = Arc::clone(&queue);
        thread::Builder::new().name("stderr".to_owned()).spawn(move || shared.write_lines(out))?;
        Ok(queue)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state();
        state.lines.push_back(line.into());
        state.bytes += line.len();
        while state.bytes > caps::STDERR_QUEUE_BYTES {
            state.pop();
            state.dropped += 1;
        }
        state.is_busy = true;
        self.has_lines.notify_one();
    }

    async fn has_room(&self) -> bool {
        let drained = async {
            while self.state().bytes > caps::STDERR_QUEUE_BYTES / 2 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(caps::STDERR_STALL_TIMEOUT, drained).await.is_ok()
    }

    /// Waits up to `rounds` times for `timeout`. The last round is for the notice of the lines that are given up.
    fn flush(&self, timeout: Duration, rounds: u32) {
        let mut state = self.state();
        for left in (0..rounds).rev() {
            let written = state.written;
            let waited = self.is_drained.wait_timeout_while(state, timeout, |it| it.is_busy && !it.is_stalled);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if !state.is_busy || state.written == written {
                break;
            }
            while left == 1 && state.lines.len() > 1 {
                state.pop();
                state.dropped += 1;
            }
        }
        state.is_stalled = state.is_busy;
    }

    fn next_line(&self) -> Box<[u8]> {
        let mut state = self.state();
        loop {
            if let Some(line) = state.pop() {
                return line;
            }
            (state.is_busy, state.is_stalled) = (false, false);
            self.is_drained.notify_all();
            state = self.has_lines.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn write_lines(&self, mut out: impl Write) {
        let mut reported = 0;
        loop {
            let written = out.write_all(&self.next_line());
            let mut state = self.state();
            state.written += u64::from(written.is_ok());
            if written.is_err() {
                state.dropped += 1;
            } else if state.lines.is_empty() && state.dropped > reported {
                let lines = state.dropped - reported;
                reported = state.dropped;
                drop(state);
                tracing::warn!(lines, "log lines were dropped because standard error took no more; check its reader");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn stalled_reader_blocks_nobody_and_later_gets_the_newest_lines_in_order() {
        const LINES: u64 = 4_000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::spawn(writer).unwrap();
        (0..=LINES).for_each(|number| queue.push(format!("{number:0999}\n").as_bytes()));
        queue.flush(Duration::from_millis(1), 1);
        queue.flush(Duration::from_secs(3_600), 1);
        assert!(queue.state().bytes <= caps::STDERR_QUEUE_BYTES);

        let numbers = BufReader::new(reader).lines().map(|line| line.unwrap().parse::<u64>().unwrap());
        let read = Vec::from_iter(numbers.take_while(|number| *number < LINES));
        assert!(read.is_sorted() && read.last() == Some(&(LINES - 1)));
        assert_eq!(read.len() as u64 + queue.state().dropped, LINES);
    }

    #[tokio::test(start_paused = true)]
    async fn writer_that_waits_for_room_stops_before_a_line_is_dropped() {
        let (_reader, writer) = io::pipe().unwrap();
        let queue = Queue::spawn(writer).unwrap();
        while queue.has_room().await {
            queue.push(&[b'x'; 1_000]);
            assert_eq!(queue.state().dropped, 0);
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the queue has a thread of its own")]
    fn flush_outwaits_a_slow_reader() {
        struct Slow;
        impl Write for Slow {
            fn write(&mut self, line: &[u8]) -> io::Result<usize> {
                thread::sleep(Duration::from_millis(10));
                Ok(line.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let queue = Queue::spawn(Slow).unwrap();
        (0..250).for_each(|_| queue.push(b"line\n"));
        queue.flush(Duration::from_secs(2), 100);
        let State { written, dropped, .. } = *queue.state();
        assert_eq!((written, dropped), (250, 0));
    }

    #[test]
    fn flush_waits_for_the_write_and_a_failed_one_counts_as_dropped() {
        let queue = Queue::spawn(io::Cursor::new([0; 4])).unwrap();
        queue.push(b"one\n");
        queue.push(b"two\n");
        queue.flush(Duration::from_secs(60), 1);
        assert_eq!(queue.state().dropped, 1);
    }
}
