//! The admin calls that read. A listing is ordered by key, and its page token is the key at which it continues.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::bytes::Bytes;
use quorate_core::{PolicyId, ShardId};
use quorate_proto::convert::keys::{self, KEYS_PER_CALL, ShardView};
use quorate_proto::{convert, v1};
use tonic::Status;

use super::{AdminCall, Reply, mismatch};

const TOKEN_PREFIX: &str = "fake-";

impl AdminCall<'_> {
    pub(super) fn get_policy(&mut self, request: &v1::PolicyGetRequest) -> Reply<v1::PolicyGetResponse> {
        let policy = convert::def_to_wire(keys::policy_named(&self.state.policies, &request.name)?);
        Ok(v1::PolicyGetResponse { policy: Some(policy), version: self.state.policies.version().0 })
    }

    pub(super) fn list_policies(&self) -> v1::PolicyListResponse {
        let policies = Some(convert::defs_to_wire(&self.state.policies));
        let false_positives = self.state.false_positives.clone().into_iter().collect();
        v1::PolicyListResponse { policies, false_positives, ..Default::default() }
    }

    pub(super) fn explain(&mut self, request: &v1::ExplainRequest) -> Reply<v1::ExplainResponse> {
        self.optional_policy(&request.policy)?;
        let mut response = self.owner(&request.key)?.explain(request, &[]);
        response.policies.sort_unstable_by_key(|report| report.policy.as_ref().map(|policy| policy.name.clone()));
        Ok(response)
    }

    pub(super) fn get_usage(&mut self, request: &v1::NamedKey) -> Reply<v1::UsageResponse> {
        let policy = keys::policy_with_usage(&self.state.policies, &request.policy)?.clone();
        let usage = self.owner(&request.key)?.key_usage(&policy, &request.key);
        Ok(v1::UsageResponse { usage, ..Default::default() })
    }

    pub(super) fn get_credits(&mut self, v1::NamedKey { policy, key }: &v1::NamedKey) -> Reply<v1::KeyCredits> {
        let policy = keys::policy_with_credits(&self.state.policies, policy)?.id;
        let view = self.owner(key)?;
        let credits = view.shard.billing().key_credits(view.now, policy, view.fingerprint(policy, key), key);
        credits.map(Into::into).ok_or_else(mismatch)
    }

    pub(super) fn list_overrides(&mut self, request: &v1::OverrideListRequest) -> Reply<v1::OverrideListResponse> {
        let policy = self.optional_policy(&request.policy)?;
        let all = self.gather(|view, cursor| view.overrides(policy, cursor, KEYS_PER_CALL))?;
        let (overrides, next) = self.page(all, |it| &it.key, &request.page_token)?;
        Ok(v1::OverrideListResponse { overrides, next_page_token: next.into() })
    }

    pub(super) fn list_plans(&mut self) -> Reply<v1::PlanListResponse> {
        // A shard's own counts miss the changes that are due until a sweep, which a jump of the clock skips.
        let request = v1::PlanMembersRequest { with_scheduled: true, ..Default::default() };
        let mut sizes = Vec::new();
        for member in self.gather(|view, cursor| view.members(&request, cursor, KEYS_PER_CALL))? {
            let next = member.scheduled.and_then(|change| change.assignment);
            sizes.extend(member.assignment.map(|it| v1::Plan { name: it.plan, keys: 1, ..Default::default() }));
            sizes.extend(next.map(|it| v1::Plan { name: it.plan, scheduled_keys: 1, ..Default::default() }));
        }
        Ok(v1::PlanListResponse { plans: keys::list_plans(&self.state.policies, sizes) })
    }

    pub(super) fn list_members(&mut self, request: &v1::PlanMembersRequest) -> Reply<v1::PlanMembersResponse> {
        if !request.plan.is_empty() {
            keys::check_plans(&self.state.policies, &[&request.plan])?;
        }
        let all = self.gather(|view, cursor| view.members(request, cursor, KEYS_PER_CALL))?;
        let (subscriptions, next_page_token) = self.page(all, |it| &it.key, request.page_token.as_bytes())?;
        let mut response = v1::PlanMembersResponse { subscriptions, next_page_token, assignments: Vec::new() };
        if !request.with_scheduled {
            response.assignments.extend(response.subscriptions.drain(..).filter_map(|member| member.assignment));
        }
        Ok(response)
    }

    pub(super) fn list_usage(&mut self, request: &v1::UsageListRequest) -> Reply<v1::UsageResponse> {
        let policy = keys::policy_with_usage(&self.state.policies, &request.policy)?.clone();
        // Ended windows can name a plan that has been removed since.
        if !request.plan.is_empty() && !request.ended {
            keys::check_plans(&self.state.policies, &[&request.plan])?;
        }
        let all = self.gather(|view, cursor| view.usage(&policy, request, cursor, KEYS_PER_CALL))?;
        let (mut usage, next_page_token) = self.page(all, |it| &it.key, request.page_token.as_bytes())?;
        usage.sort_by(|one, other| (&one.key, one.start_us).cmp(&(&other.key, other.start_us)));
        let closing = usage.extract_if(.., |window| window.closing).count() as u64;
        Ok(v1::UsageResponse { usage, next_page_token, closing, restored: false })
    }

    pub(super) fn list_credits(&mut self, request: &v1::CreditsListRequest) -> Reply<v1::CreditsListResponse> {
        let policy = keys::policy_with_credits(&self.state.policies, &request.policy)?.id;
        let all = self.gather(|view, cursor| view.balances(policy, request, cursor, KEYS_PER_CALL))?;
        let (balances, next_page_token) = self.page(all, |it| &it.key, request.page_token.as_bytes())?;
        Ok(v1::CreditsListResponse { balances, next_page_token, has_lots: request.with_lots })
    }

    fn optional_policy(&self, name: &str) -> Reply<Option<PolicyId>> {
        Ok(if name.is_empty() { None } else { Some(keys::policy_named(&self.state.policies, name)?.id) })
    }

    /// Returns the items of all shards. `read` returns those at a cursor, and the next cursor.
    fn gather<T>(&mut self, read: impl Fn(&ShardView<'_>, &[u8]) -> (Vec<T>, Bytes)) -> Reply<Vec<T>> {
        let mut all = Vec::new();
        for shard in Vec::from_iter(self.state.shards.keys().copied()) {
            let view = self.view(ShardId(shard))?;
            let mut next = Some(Bytes::new());
            while let Some(cursor) = next {
                let (items, cursor) = read(&view, &cursor);
                all.extend(items);
                next = (!cursor.is_empty()).then_some(cursor);
            }
        }
        Ok(all)
    }

    /// Returns the page of `items` at `token`, and the next token. The items of one key share a page.
    fn page<T>(&self, mut items: Vec<T>, key: fn(&T) -> &String, token: &[u8]) -> Reply<(Vec<T>, String)> {
        if !token.is_empty() {
            let first = token.strip_prefix(TOKEN_PREFIX.as_bytes()).and_then(|it| URL_SAFE_NO_PAD.decode(it).ok());
            let problem = "invalid `page_token`; send the previous page's unchanged, or start the listing again";
            let first = first.ok_or_else(|| Status::invalid_argument(problem))?;
            items.retain(|item| key(item).as_bytes() >= first.as_slice());
        }
        items.sort_by(|one, other| key(one).cmp(key(other)));
        let size = if self.is_direct { items.len() } else { KEYS_PER_CALL };
        let end = (size..items.len()).find(|at| key(&items[*at]) != key(&items[at - 1])).unwrap_or(items.len());
        let next = items.get(end).map(|item| format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(key(item))));
        items.truncate(end);
        Ok((items, next.unwrap_or_default()))
    }
}
