//! The event loop of the live view, and the terminal's modes.
//!
//! Invariant: the terminal is restored on every exit that a process can handle: a key, a signal, an error or a panic.

use std::io::{self, Stdout, stdout};
use std::mem::ManuallyDrop;
use std::pin::pin;
use std::time::Duration;

use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::cursor::Show;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use ratatui::crossterm::execute;
use ratatui::crossterm::terminal::{
    Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode,
};
use rustix::process::{Signal, kill_current_process_group};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::controls::{Action, Controls};
use super::poll::Poller;
use super::screen;
use super::state::State;
use crate::caps;
use crate::signals::Termination;

/// The longest time between two frames, which keeps the ages current while no poll finishes.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// The terminal in raw mode and on its alternate screen, until this is dropped.
struct FullScreen {
    // `Terminal`'s own `Drop` panics if the terminal has gone away.
    terminal: ManuallyDrop<Terminal<CrosstermBackend<Stdout>>>,
}

impl FullScreen {
    fn enter() -> io::Result<FullScreen> {
        let mut screen = FullScreen { terminal: ManuallyDrop::new(Terminal::new(CrosstermBackend::new(stdout()))?) };
        // Leave the alternate screen before the panic's message is printed, or it would vanish with that screen.
        let report_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            report_panic(panic);
        }));
        screen.resume()?;
        Ok(screen)
    }

    fn resume(&mut self) -> io::Result<()> {
        enable_raw_mode()?;
        execute!(stdout(), EnterAlternateScreen)?;
        self.clear()
    }

    /// Clears the screen, so that the next frame is drawn in full. `Terminal::clear` would wait for the terminal to
    /// report the cursor's position, and that answer goes to the thread that reads keys.
    fn clear(&mut self) -> io::Result<()> {
        self.terminal.swap_buffers();
        execute!(stdout(), Clear(ClearType::All))
    }

    /// Stops the job as Ctrl-Z does outside raw mode, and returns once the shell continues it.
    fn suspend(&mut self) -> io::Result<()> {
        restore();
        kill_current_process_group(Signal::TSTP)?;
        self.resume()
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            restore();
        }
    }
}

/// Errors are ignored: they mean that there is no terminal left to restore.
fn restore() {
    let _ = disable_raw_mode();
    let _ = execute!(stdout(), LeaveAlternateScreen, Show);
}

/// Reads the terminal's events on a thread of their own, which ends with the process.
fn read_events() -> io::Result<mpsc::Receiver<io::Result<Event>>> {
    let (sender, events) = mpsc::channel(caps::TOP_QUEUED_EVENTS);
    std::thread::Builder::new()
        .name("keys".into())
        .spawn(move || while sender.blocking_send(event::read()).is_ok() {})?;
    Ok(events)
}

/// Shows the live view until the user quits or a signal ends it.
pub(crate) async fn run(poller: &Poller<'_>, mut state: State, color: bool) -> io::Result<()> {
    let mut termination = Termination::listen();
    let mut screen = FullScreen::enter()?;
    let mut events = read_events()?;
    // The polls run only between frames, so this holds at most one update of each kind.
    let (sender, mut updates) = mpsc::unbounded_channel();
    let mut polling = pin!(poller.run(|update| drop(sender.send(update))));
    let (started, mut controls) = (Instant::now(), Controls::default());
    loop {
        state.now = started.elapsed();
        screen.terminal.draw(|frame| screen::draw(&state, &mut controls, color, frame.buffer_mut()))?;
        tokio::select! {
            () = termination.received() => return Ok(()),
            () = &mut polling => return Ok(()),
            () = tokio::time::sleep(REDRAW_INTERVAL) => {}
            Some(first) = updates.recv() => {
                state.now = started.elapsed();
                state.apply(first);
                while let Ok(next) = updates.try_recv() {
                    state.apply(next);
                }
            }
            Some(event) = events.recv() => match event? {
                Event::Key(key) if key.kind != KeyEventKind::Release => match controls.press(key) {
                    Action::Draw => {}
                    Action::Repaint => screen.clear()?,
                    Action::Suspend => screen.suspend()?,
                    Action::Quit => return Ok(()),
                },
                _ => {}
            },
        }
    }
}
