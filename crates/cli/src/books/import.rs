//! `credits import`: adds the lots of a file. A lot's ID makes it safe to repeat.

use std::path::PathBuf;

use futures::{StreamExt as _, stream};
use quorate_proto::convert::keys::KEYS_PER_CALL;
use serde::Serialize;

use super::lots::{self, Layout, Lot};
use crate::assignments::Messages;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::human::count;
use crate::output::{View, note, show};
use crate::{caps, connect, policies};

/// Arguments of `credits import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The file is CSV with the columns key, id, units and optionally expires, or has JSON objects with \
                        those fields. A lot whose ID its key has already changes nothing, so the command is safe to repeat."
)]
pub(crate) struct ImportArgs {
    /// Name of a policy with credits
    policy: String,
    /// File to read, or - for standard input
    file: PathBuf,
    /// Check the file, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    layout: Layout,
}

#[derive(Default, Serialize)]
struct ImportView {
    dry_run: bool,
    /// The distinct lots in the file.
    lots: u64,
    /// The units of the lots that were added, or in a dry run of all.
    units: u128,
    added: u64,
    /// The lots whose IDs were known.
    unchanged: u64,
    refused: u64,
}

impl View for ImportView {
    fn table(&self) -> String {
        let units = u64::try_from(self.units).map_or_else(|_| self.units.to_string(), count);
        if self.dry_run {
            return format!("the file is valid; lots: {}, units: {units}; nothing was changed\n", count(self.lots));
        }
        let [added, unchanged, refused] = [self.added, self.unchanged, self.refused].map(count);
        format!("lots added: {added}, with {units} units; already known: {unchanged}; refused: {refused}\n")
    }
}

pub(crate) async fn run(global: &Global, ImportArgs { policy, file, dry_run, layout }: ImportArgs) -> Outcome {
    let admin = connect::admin(global)?;
    let lots = lots::read(&file, &policy, &layout)
        .map_err(|problems| Failure::failed(format!("{problems}; nothing was changed")))?;
    let mut view = ImportView { dry_run, lots: lots.len() as u64, ..ImportView::default() };
    let units = |(_, lot): &Lot| u128::from(lot.units.unwrap_or(0));
    if dry_run {
        // This fails unless the policy has credits.
        admin.credits_get(&policy, &lots[0].1.key).await?;
        show(global.output, &ImportView { units: lots.iter().map(units).sum(), ..view })?;
        return Ok(Code::Ok);
    }
    let send = async |batch| {
        let changes = <[Lot]>::iter(batch).map(|(_, lot)| lot.clone());
        (batch, admin.credits_change_all(&policy, changes).await)
    };
    let mut batches = stream::iter(lots.chunks(KEYS_PER_CALL)).map(send).buffered(caps::CREDIT_BATCHES);
    let (name, mut refusals) = (policies::name(&file), Messages::default());
    while let Some((batch, results)) = batches.next().await {
        let results = results.map_err(|error| {
            let mut failure = Failure::from(error);
            if failure.may_be_done || view.added > 0 {
                let added = count(view.added);
                failure.message += &format!("\nat least {added} lots were added; it is safe to import the file again");
            }
            failure
        })?;
        for (lot, result) in batch.iter().zip(results) {
            match result {
                Ok(credited) if credited.changed => {
                    (view.added, view.units) = (view.added + 1, view.units + units(lot))
                }
                Ok(_) => view.unchanged += 1,
                Err(refusal) => refusals.add(&name, lot.0, refusal),
            }
        }
    }
    view.refused = refusals.total;
    show(global.output, &view)?;
    refusals.lines().iter().for_each(|line| note(&format!("quorate: {line}")));
    Ok(if view.refused > 0 { Code::Failed } else { Code::Ok })
}
