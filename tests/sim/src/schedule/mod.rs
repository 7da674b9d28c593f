//! The fault schedule: draws from the seed which faults to inject, where and when. The world carries them out.

pub mod action;
pub mod options;
pub mod pair;
pub mod plan;
pub mod scenarios;
pub mod sickness;
pub mod theme;
