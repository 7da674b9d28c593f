//! Single cases of erasures. `model` and `credit_histories` have random ones.

use quorate_core::*;
use quorate_law::log_generator::{replacement, snapshot};
use quorate_law::subject::{erase_command, fingerprint, key_text, plan_command};

use crate::credits::{add, credited, spend, void};
use crate::fixture::{DAY, Fixture, MINUTE, POLICY, WINDOW, decision, invalid};
use crate::plans::{charge, install, join, with_policies};
use crate::subscriptions::{reserve, rows, settle};
use crate::sync::{TEAMS, on, on_each_shard, revision, sync};

fn has_text(fixture: &Fixture, text: &str) -> bool {
    snapshot(&fixture.shard).windows(text.len()).any(|bytes| bytes == text.as_bytes())
}

fn erase(fixture: &mut Fixture) -> Answer {
    fixture.operate(erase_command(0).with_force(true).into())
}

fn erasure(fixture: &Fixture) -> Erased {
    fixture.shard.billing().erasure(Stamp(fixture.now), &erase_command(0)).unwrap()
}

fn override_under_q(fixture: &mut Fixture) {
    let mut value = Override::new(key_text(0));
    value.limit = Some(5);
    decision(fixture.operate(ShardCommand::SetOverride {
        policy: PolicyId(2),
        key: fingerprint(1, 0),
        value: value.into(),
        top_up: false,
    }));
}

#[test]
fn erasure_leaves_no_text_and_later_corrections_store_nothing() {
    for (plan, balance, at) in [("free", 70, DAY - 1), ("free", 70, DAY), ("max", 100, DAY - 1), ("max", 100, DAY)] {
        on_each_shard(|fixture, disturb| {
            fixture.now = DAY - MINUTE;
            sync(fixture, on(plan).with_next(NextPlan::new(Some("pro"), Stamp(DAY))));
            revision(fixture);
            fixture.operate(add("payment-81", 100));
            override_under_q(fixture);
            let refund = spend(fixture, 30);
            let [smaller, larger] = [4, 6].map(|cost| reserve(fixture, cost));
            charge(fixture, 1, 3);
            disturb(fixture);
            fixture.now = at;

            let erased = erasure(fixture);
            let is_running = at < DAY;
            assert_eq!(
                (erased.plan.as_deref(), erased.scheduled),
                (Some(if is_running { plan } else { "pro" }), is_running)
            );
            let held = erased
                .policies
                .iter()
                .map(|it| (&*it.policy, it.state, it.overridden, it.totals, it.used, it.lots, it.balance));
            assert_eq!(
                Vec::from_iter(held),
                [("p", is_running, false, 1, 40, 1, balance), ("q", false, true, 0, 0, 0, 0)]
            );
            assert_eq!(fixture.operate(erase_command(0).into()), invalid(reasons::ERASE_NEEDS_FORCE));
            assert_eq!(erasure(fixture), erased);
            let texts = ["key 0", "payment-81", "key 1"];
            assert_eq!(texts.map(|text| has_text(fixture, text)), [true; 3]);

            assert_eq!([erase(fixture), erase(fixture)], [1, 0].map(Answer::Undone));
            disturb(fixture);
            fixture.now += 30 * MINUTE;
            fixture.sweep();
            for answer in [fixture.operate(refund), settle(fixture, smaller, 1), settle(fixture, larger, 500)] {
                assert_eq!(answer, Answer::Undone(0));
            }
            assert_eq!((texts.map(|text| has_text(fixture, text)), fixture.shard.keys()), ([false, false, true], 1));
        });
    }
}

#[test]
fn ids_of_erased_lots_stay_for_40_days() {
    on_each_shard(|fixture, disturb| {
        fixture.operate(add("a", 100));
        fixture.operate(void("b"));
        fixture.now = DAY;
        assert_eq!(fixture.operate(erase_command(0).into()), invalid(reasons::ERASE_NEEDS_FORCE));
        erase(fixture);
        disturb(fixture);
        fixture.now = 41 * DAY - 1;
        fixture.sweep();
        for repeat in [add("a", 100), add("a", 7), add("b", 5), void("a")] {
            assert_eq!(credited(fixture.operate(repeat)), (false, 0, 0));
        }
        assert_eq!((fixture.shard.keys(), fixture.shard.usage().resets), (0, 2));
        fixture.now += 1;
        fixture.operate(ShardCommand::Bounds(Bounds::default()));
        assert_eq!(credited(fixture.operate(add("a", 100))), (true, 100, 100));
        fixture.sweep();
        assert_eq!(fixture.shard.usage().resets, 0);
    });
}

#[test]
fn key_that_returns_takes_only_corrections_of_its_new_charges() {
    let mut fixture = Fixture::at(ShardVersion::V5, &[WINDOW]);
    install(&mut fixture, &TEAMS.replace(", credits = true", ""));
    join(&mut fixture, 0, "pro");
    let old = spend(&mut fixture, 50);
    fixture.apply(ShardEntry::Upgrade(ShardVersion::V6));
    assert_eq!(erase(&mut fixture), Answer::Undone(1));
    let [new, _] = [3, 7].map(|cost| spend(&mut fixture, cost));
    assert_eq!([old, new].map(|refund| fixture.operate(refund)), [0, 1].map(Answer::Undone));
    assert_eq!(rows(&fixture), ["0-24 - 7"]);
}

#[test]
fn team_erases_only_its_policies_and_the_plans_within_them() {
    for (plan, team, keeps_plan, kept) in [("pro", "p", false, "q"), ("pro", "q", true, "p"), ("both", "p", true, "q")]
    {
        let mut fixture = with_policies(TEAMS);
        join(&mut fixture, 0, plan);
        charge(&mut fixture, 0, 3);
        override_under_q(&mut fixture);
        let command = erase_command(0).with_patterns(&[team.into()]).with_force(team == "p");
        assert_eq!(fixture.operate(command.into()), Answer::Undone(1));
        let rest = erasure(&fixture);
        assert_eq!(rest.plan.as_deref(), keeps_plan.then_some(plan));
        assert_eq!(Vec::from_iter(rest.policies.iter().map(|it| &*it.policy)), [kept]);
    }
}

#[test]
fn team_erases_its_remembered_removal_but_not_that_of_another() {
    let mut fixture = with_policies(TEAMS);
    let removal = PlanChange::unassign(key_text(0)).with_as_of(Stamp(1));
    fixture.operate(plan_command(removal).with_patterns(&["p".into()]).into());
    for (team, stays) in [("q", true), ("p", false)] {
        fixture.operate(erase_command(0).with_patterns(&[team.into()]).into());
        assert_eq!(has_text(&fixture, "key 0"), stays);
    }
}

#[test]
fn erasure_reaches_the_keys_of_a_deleted_policy_before_the_sweep() {
    let mut fixture = with_policies(TEAMS);
    charge(&mut fixture, 0, 3);
    charge(&mut fixture, 1, 3);
    let rest = fixture.shard.policy_defs().iter().filter(|policy| policy.id != POLICY).cloned();
    let change = replacement(&PolicyDefs::new(PolicyVersion(3), rest));
    fixture.apply(ShardEntry::Policies { stamp: Stamp(0), change });
    assert_eq!(fixture.operate(erase_command(0).into()), Answer::Undone(0));
    assert_eq!(["key 0", "key 1"].map(|text| has_text(&fixture, text)), [false, true]);
}
