//! The async runtime for openraft: tokio, with a seedable random number generator.
//!
//! openraft draws its election timeouts from the runtime's generator. A thread that has called [`seed_thread`] gets a
//! reproducible sequence; every other thread uses the operating system's randomness. A single-threaded simulator is
//! therefore deterministic, while production stays unpredictable.
//!
//! Each group has its own timers, for its next heartbeat and for its next election. After [`align_timers`], all
//! of a process's timers fire on a common tick instead. The process then wakes once for all its groups, and their
//! messages to another node are sent together. Very short timers are not aligned.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::Future;
use std::sync::OnceLock;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::{Rng, SeedableRng, TryRng, rngs::SmallRng, rngs::ThreadRng};

use crate::caps;

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes this thread's random numbers a function of `seed` from now on. `None` returns to the operating system's
/// randomness.
pub fn seed_thread(seed: Option<u64>) {
    SEED.with(|cell| cell.set(seed));
}

/// A point in time as openraft measures it.
pub(super) type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// The origin and the interval of the common tick on which this process's Raft timers fire.
static TICK: OnceLock<(Instant, Duration)> = OnceLock::new();

/// Delays openraft's timers in this process to the next multiple of `tick`, counted from this call. Only the first
/// call has an effect. Simulations must not call it, because they should see timers fire in any order.
pub(crate) fn align_timers(tick: Duration) {
    let _first = TICK.get_or_init(|| (Instant::now(), tick));
}

/// Returns the time at which a timer for `deadline` fires in this process.
fn aligned(deadline: Instant) -> Instant {
    TICK.get().map_or(deadline, |tick| round_up_to_tick(deadline, Instant::now(), *tick))
}

/// Lengthens `delay` so that it ends on the common tick.
pub(crate) fn until_tick(delay: Duration) -> Duration {
    let now = Instant::now();
    aligned(now + delay) - now
}

/// Rounds `at` up to the next tick. Returns `at` unchanged if it is in the past or imminent.
fn round_up_to_tick(at: Instant, now: Instant, (origin, tick): (Instant, Duration)) -> Instant {
    if at < now + caps::TIMER_ALIGNMENT_THRESHOLD {
        return at;
    }
    let tick = tick.as_nanos().max(1);
    let until = (at - origin).as_nanos().div_ceil(tick) * tick;
    origin + Duration::from_nanos(u64::try_from(until).unwrap_or(u64::MAX))
}

/// Tokio, wrapped as openraft's async runtime.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

/// The generator that [`Runtime::thread_rng`](AsyncRuntime::thread_rng) returns.
#[derive(Debug)]
pub enum ThreadSource {
    /// A generator seeded through [`seed_thread`].
    Seeded(SmallRng),
    /// The thread-local generator, seeded by the operating system.
    System(ThreadRng),
}

impl TryRng for ThreadSource {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(match self {
            ThreadSource::Seeded(rng) => rng.next_u32(),
            ThreadSource::System(rng) => rng.next_u32(),
        })
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(match self {
            ThreadSource::Seeded(rng) => rng.next_u64(),
            ThreadSource::System(rng) => rng.next_u64(),
        })
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        match self {
            ThreadSource::Seeded(rng) => rng.fill_bytes(bytes),
            ThreadSource::System(rng) => rng.fill_bytes(bytes),
        }
        Ok(())
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ThreadSource;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        quorate_client::task::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(aligned(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(aligned(deadline), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        match SEED.get() {
            Some(seed) => {
                let mut rng = SmallRng::seed_from_u64(seed);
                SEED.set(Some(rng.next_u64()));
                ThreadSource::Seeded(rng)
            }
            #[expect(clippy::disallowed_methods, reason = "this is the injection point for system randomness")]
            None => ThreadSource::System(rand::rng()),
        }
    }

    fn new(threads: usize) -> Self {
        Runtime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_round_up_to_the_next_tick() {
        let origin = Instant::now();
        let at = |millis| origin + Duration::from_millis(millis);
        let tick = (origin, Duration::from_millis(20));
        for (asked, expected) in [(0, 0), (1, 20), (19, 20), (20, 20), (21, 40), (3_600_000_001, 3_600_000_020)] {
            assert_eq!(round_up_to_tick(at(asked), origin, tick), at(expected), "{asked} ms");
        }
        let past = origin - Duration::from_millis(5);
        assert_eq!(round_up_to_tick(past, origin, tick), past, "a past deadline is not delayed");
    }

    #[test]
    fn imminent_deadline_is_not_delayed_to_the_next_tick() {
        let origin = Instant::now();
        let now = origin + Duration::from_millis(3);
        let soon = now + Duration::from_micros(1);
        assert_eq!(round_up_to_tick(soon, now, (origin, Duration::from_millis(20))), soon);
    }

    #[test]
    fn seeded_thread_draws_a_reproducible_sequence() {
        let draw = |seed| {
            seed_thread(Some(seed));
            let drawn: Vec<u64> = (0..4).map(|_| Runtime::thread_rng().next_u64()).collect();
            seed_thread(None);
            drawn
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        assert_ne!(draw(7)[0], draw(7)[1]);
        assert!(matches!(Runtime::thread_rng(), ThreadSource::System(_)));
    }
}
