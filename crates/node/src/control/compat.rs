//! The API of earlier releases, as a facade over the current one.

#![allow(deprecated, missing_docs)]

use quorate_core::{PolicyCatalog, PolicySpec};

use super::{ControlState, FeatureDisabled};

renamed! { super::MembershipState as Standing; }

impl ControlState {
    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn catalog(&self) -> PolicyCatalog {
        self.edited_policies().stored().clone()
    }

    #[doc(hidden)]
    #[deprecated(note = "`apply` refuses such policies")]
    pub fn ensure_policies_allowed(
        &self,
        policies: impl IntoIterator<Item = PolicySpec>,
    ) -> Result<(), FeatureDisabled> {
        self.ensure_defs_allowed(policies.into_iter().map(Into::into))
    }

    #[doc(hidden)]
    #[deprecated(note = "apply `PutPolicies`")]
    pub fn set_catalog(&mut self, catalog: &PolicyCatalog) {
        self.replace_policies(catalog.clone().into());
    }
}

pub(super) mod for_policies {
    use quorate_core::{PolicyCatalog, PolicyId, PolicySet};

    use crate::control::policies::next_policies;
    use crate::control::{Change, ControlRefusal, PutPolicies};

    #[doc(hidden)]
    #[deprecated(note = "use `ControlState::apply`")]
    pub fn next_set(
        set: &PolicySet,
        last_id: PolicyId,
        put: &PutPolicies,
    ) -> Result<(PolicySet, PolicyId, Vec<Change>), ControlRefusal> {
        let (next, last_id, changes) = next_catalog(&set.clone().into(), last_id, put)?;
        if next.has_options() {
            return Err(ControlRefusal::Invalid(
                "a `PolicySet` cannot hold options; call `next_catalog` instead".into(),
            ));
        }
        Ok((PolicySet::clone(&next), last_id, changes))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ControlState::apply`")]
    pub fn next_catalog(
        set: &PolicyCatalog,
        last_id: PolicyId,
        put: &PutPolicies,
    ) -> Result<(PolicyCatalog, PolicyId, Vec<Change>), ControlRefusal> {
        let (next, last_id, changes) = next_policies(&set.clone().into(), last_id, put)?;
        Ok((next.stored().clone(), last_id, changes))
    }
}
