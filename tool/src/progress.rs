//! A progress bar for commands that read many bytes.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// A progress bar that counts bytes. It is drawn on stderr, and only if stderr is a terminal.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Creates a bar for a total of `bytes`, preceded by `label`.
    pub(crate) fn new(label: &'static str, bytes: u64) -> Progress {
        // indicatif hides the bar if stderr is not a terminal.
        let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr());
        let template = "{prefix} [{bar:30}] {bytes} of {total_bytes}, {eta} left  {wide_msg}";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(label);
        Progress(bar)
    }

    /// Shows the name of the file being read.
    pub(crate) fn set_file(&self, name: &str) {
        self.0.set_message(name.to_owned());
    }

    /// Advances the bar by `bytes`.
    pub(crate) fn add(&self, bytes: u64) {
        self.0.inc(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
