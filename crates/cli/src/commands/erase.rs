//! `quorate erase`: removes all that the cluster holds under a key's text.

use std::io::{self, IsTerminal as _};

use clap::Args;
use quorate_client::ErrorKind;
use quorate_client::admin::{Admin, Erasure};

use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::views::erase::ErasureView;
use crate::{connect, consent};

/// Arguments of `erase`.
#[derive(Debug, Args)]
#[command(
    after_help = "This removes the key's usage, blocks, plan, overrides, totals and credits, and its text in hot \
                        keys and audit entries. It cannot be undone. Earlier backups keep the key."
)]
pub(crate) struct EraseArgs {
    /// Key to erase, exactly as it is counted
    pub(super) key: String,
    /// Discard recorded totals and a balance without asking
    #[arg(long)]
    yes: bool,
    /// Report what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(global: &Global, EraseArgs { key, yes, dry_run }: EraseArgs) -> Outcome {
    connect::validate_key_length(&key)?;
    let admin = connect::admin(global)?;
    let erasure = if dry_run {
        admin.erase_preview(&key).await?
    } else if yes {
        admin.erase_forced(&key).await?
    } else {
        Box::pin(erase_with_consent(&admin, &key)).await?
    };
    let view = ErasureView::new(&key, erasure, dry_run);
    show(global.output, &view)?;
    for warning in view.warnings() {
        note(&format!("quorate: warning: {warning}"));
    }
    Ok(Code::Ok)
}

/// Erases `key`, but asks before it discards totals or a balance.
async fn erase_with_consent(admin: &Admin, key: &str) -> Result<Erasure, Failure> {
    match admin.erase(key).await {
        Err(error) if error.kind() == ErrorKind::NeedsForce => {}
        result => return Ok(result?),
    }
    let preview = ErasureView::new(key, admin.erase_preview(key).await?, true);
    preview.inventory().lines().for_each(note);
    // The prompt cannot ask for the cluster's name, which the role `billing` may not read.
    if io::stdin().is_terminal() && consent::agrees("erase all of this? It cannot be undone.") {
        return Ok(admin.erase_forced(key).await?);
    }
    Err(Failure::new(
        ErrorKind::NeedsForce.into(),
        "the key has recorded totals or a balance, so nothing was erased; use --yes to discard them",
    ))
}
