//! Keeps a ban from being set on a plain secret, where it would apply to nobody.

use clap::Args;

use crate::connect;
use crate::exit::Failure;
use crate::global::Global;
use crate::key_spelling::quoted;

/// The option of the commands that restrict a key, which may be idle.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct PossibleSecret {
    /// Confirm that the key may be used as it is: it has a hash in place of its secret, or its rule does not hash it
    #[arg(long)]
    not_secret: bool,
}

impl PossibleSecret {
    /// Fails if callers may be counted under a hash of `key`, unless the operator has ruled that out.
    pub(super) async fn refuse(self, global: &Global, policy: &str, key: &str) -> Result<(), Failure> {
        if self.not_secret {
            return Ok(());
        }
        let Some(hashed) = connect::hashed_key(global, Some(policy), key, |_| false).await.doubt else { return Ok(()) };
        Err(Failure::usage(format!(
            "the key may contain a secret, and the cluster does not show whether that is counted under its hash; nothing was changed\n\
             if it is, as by default, repeat the command with --not-secret and the key {}\n\
             if you gave the hash already, or the rule has hash_value: false, add --not-secret and keep your key",
            quoted(&hashed)
        )))
    }
}
