//! Shows the progress of long work on rows, if stderr is a terminal.

use std::io::{IsTerminal, Write, stderr};
use std::time::Instant;

use mneme_admin::Progress;
use mneme_admin::text::count;

use crate::limits::{PROGRESS_AFTER, PROGRESS_EVERY};

/// One line, which is erased when the work ends.
pub struct Line {
    due: Instant,
    is_shown: bool,
}

impl Line {
    pub fn new() -> Self {
        Self {
            due: Instant::now() + PROGRESS_AFTER,
            is_shown: false,
        }
    }

    pub fn show(&mut self, progress: Progress) {
        if progress.total_rows == 0 || Instant::now() < self.due {
            return;
        }
        self.due = Instant::now() + PROGRESS_EVERY;
        if stderr().is_terminal() {
            self.is_shown = true;
            let [done, total] = [progress.done_rows, progress.total_rows].map(count);
            draw(&format!("mneme: {done} of {total} rows"));
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if self.is_shown {
            draw("");
        }
    }
}

fn draw(text: &str) {
    // A terminal that has gone must not stop the work.
    let _ = stderr().write_all(format!("\r{text}\x1b[K").as_bytes());
}
