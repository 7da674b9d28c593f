//! The choices that the user makes with the keyboard.

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// The part of the data that fills the screen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Page {
    #[default]
    All,
    Policies,
    Keys,
    Nodes,
    Shards,
    Problems,
}

/// The pages with their labels, in the order of their number keys.
pub(super) const PAGES: [(Page, &str); 6] = [
    (Page::All, "all"),
    (Page::Policies, "policies"),
    (Page::Keys, "keys"),
    (Page::Nodes, "nodes"),
    (Page::Shards, "shards"),
    (Page::Problems, "problems"),
];

/// The order of the policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Order {
    #[default]
    Checks,
    Denials,
    Latency,
    Name,
}

impl Order {
    pub(super) fn label(self) -> &'static str {
        match self {
            Order::Checks => "checks",
            Order::Denials => "denials",
            Order::Latency => "latency",
            Order::Name => "name",
        }
    }

    fn next(self) -> Order {
        match self {
            Order::Checks => Order::Denials,
            Order::Denials => Order::Latency,
            Order::Latency => Order::Name,
            Order::Name => Order::Checks,
        }
    }
}

/// The request that a key makes of the event loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Draw,
    /// Clears the screen first, in case another program has written to it.
    Repaint,
    Suspend,
    Quit,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Controls {
    pub(super) page: Page,
    pub(super) order: Order,
    /// The number of rows above the first visible one. Drawing lowers it to the most that is useful.
    pub(super) scroll: usize,
    /// The number of rows that the screen last showed of its first panel.
    pub(super) page_rows: usize,
}

impl Controls {
    pub(super) fn press(&mut self, key: KeyEvent) -> Action {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c' | 'd') => Action::Quit,
                KeyCode::Char('z') => Action::Suspend,
                KeyCode::Char('l') => Action::Repaint,
                _ => Action::Draw,
            };
        }
        let current = PAGES.iter().position(|(page, _)| *page == self.page).unwrap_or(0);
        match key.code {
            KeyCode::Char('q' | 'Q') => return Action::Quit,
            KeyCode::Char('s') => (self.order, self.scroll) = (self.order.next(), 0),
            KeyCode::Char(digit @ '1'..='6') => self.open(digit as usize - '1' as usize),
            KeyCode::Esc => self.open(0),
            KeyCode::Tab | KeyCode::Right => self.open(current + 1),
            KeyCode::BackTab | KeyCode::Left => self.open(current + PAGES.len() - 1),
            KeyCode::Down | KeyCode::Char('j') => self.scroll = self.scroll.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => self.scroll = self.scroll.saturating_add(self.page_rows),
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(self.page_rows),
            KeyCode::Home => self.scroll = 0,
            KeyCode::End => self.scroll = usize::MAX,
            _ => {}
        }
        Action::Draw
    }

    fn open(&mut self, page: usize) {
        (self.page, self.scroll) = (PAGES[page % PAGES.len()].0, 0);
    }
}
