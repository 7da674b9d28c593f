//! The code that the examples share.

mod shutdown;

pub use shutdown::Shutdown;

/// Compiles the examples in the client's Markdown pages as doctests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../docs/controls.md")]
    struct Controls;
    #[doc = include_str!("../docs/client/failure.md")]
    struct Failure;
    #[doc = include_str!("../docs/client/guide.md")]
    struct Guide;
    #[doc = include_str!("../docs/client/several-limits.md")]
    struct SeveralLimits;
    #[doc = include_str!("../docs/client/retries.md")]
    struct Retries;
    #[doc = include_str!("../docs/client/waiting.md")]
    struct Waiting;
    #[doc = include_str!("../docs/recipes/overage.md")]
    struct Overage;
}
