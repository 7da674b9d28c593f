//! Names from release 0.1.0.

renamed! { super::DenialCandidate as Suspect; }
