//! Output and confirmation prompts. `println!` is not used, because it panics on a closed pipe.

use std::io::{self, ErrorKind, IsTerminal, Write};

use anyhow::{Context as _, Result, ensure};
use tokio::task::spawn_blocking;

/// Writes lines to stdout. A closed pipe is no error: the command continues without output.
pub fn print(text: &str) -> Result<()> {
    match writeln!(io::stdout(), "{}", text.trim_end_matches('\n')) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(error).context("could not write to stdout")
        }
        _ => Ok(()),
    }
}

/// Writes a warning or progress to stderr.
pub fn print_note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Fails unless the user types the name of the cluster.
pub async fn confirm(cluster: &str) -> Result<()> {
    ensure!(
        io::stdin().is_terminal(),
        "nothing was changed: stdin is not a terminal. Add --yes to continue without confirmation"
    );
    let _ = write!(io::stderr(), "Type the name of the cluster to continue: ");
    let answer = spawn_blocking(|| io::stdin().lines().next())
        .await?
        .transpose()
        .context("could not read the answer")?;
    ensure!(
        answer.is_some_and(|answer| answer.trim() == cluster),
        "nothing was changed: the answer was not {cluster:?}"
    );
    Ok(())
}
