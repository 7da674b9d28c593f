//! A prepaid customer's payments and chargebacks. Each is repeated until it is acknowledged, and some again steps later.

use quorate_core::{CreditChange, Expiry, Stamp};
use quorate_proto::v1;
use quorate_proto::v1::plans_server::Plans as _;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::door::{Attempt, Door};
use super::{Account, Step, Told};
use crate::environment::clock::EPOCH;

fn credit_changes(steps: &[Step]) -> Vec<&CreditChange> {
    let answers = steps.iter().flat_map(|step| &step.told);
    answers.filter_map(|told| if let Told::Credited(change, _) = told { Some(change) } else { None }).collect()
}

impl Door {
    /// Adds or voids a lot of `account`, with a new ID or an earlier one. A key without lots gets a new one.
    pub(super) async fn change_credits(&mut self, account: &Account) -> Told {
        let change = self.draw_credit_change(account);
        let request = v1::CreditsChangeRequest::new(account.policy, change.clone());
        let send = move |to: Attempt| async move { to.node.keys().credits_change(to.request(request)).await };
        let answer = self.repeat(send).await.into_inner();
        Told::Credited(change, answer)
    }

    fn draw_credit_change(&mut self, account: &Account) -> CreditChange {
        let earlier = credit_changes(&account.steps);
        let kept = credit_changes(account.steps_since_erasure());
        let id = match earlier.choose(&mut self.random) {
            Some(known) if !kept.is_empty() && self.one_in(2) => known.id.clone(),
            _ => format!("lot-{}", earlier.len()),
        };
        if !kept.is_empty() && self.one_in(4) {
            return CreditChange::partial_void(&account.key, id, self.random.random_range(1..25));
        }
        if !kept.is_empty() && self.one_in(3) {
            return CreditChange::void(&account.key, id);
        }
        // A repeat must have the same units unless its lot was erased, but may have another expiry.
        let units = kept.iter().filter(|it| it.id == id).find_map(|it| it.units);
        let units = units.unwrap_or_else(|| self.random.random_range(3..30));
        let lifetime_us: i64 = self.random.random_range(-200_000..4_000_000);
        let expiry = match self.random.random_range(0..5) {
            0 => Expiry::PeriodEnd,
            1..3 => Expiry::from(Stamp(EPOCH + self.app.now() + lifetime_us)),
            _ => Expiry::Never,
        };
        CreditChange::add(&account.key, id, units).expires(expiry)
    }

    /// Returns the balance and the lots of one key.
    pub(super) async fn read_credits(mut self, key: v1::NamedKey) -> v1::KeyCredits {
        let get = move |to: Attempt| async move { to.node.keys().credits_get(to.request(key)).await };
        self.repeat(get).await.into_inner()
    }

    /// Lists the balances of a policy, and returns those of one key.
    pub(super) async fn list_balances(&mut self, v1::NamedKey { policy, key }: v1::NamedKey) -> Vec<i64> {
        let mut balances = Vec::new();
        let mut next = v1::CreditsListRequest { policy, page_size: 8, ..Default::default() };
        loop {
            let request = next.clone();
            let list = move |to: Attempt| async move { to.node.keys().credits_list(to.request(request)).await };
            let page = self.repeat(list).await.into_inner();
            balances.extend(page.balances.iter().filter(|it| it.key == key).map(|it| it.balance));
            if page.next_page_token.is_empty() {
                return balances;
            }
            next.page_token = page.next_page_token;
        }
    }
}
