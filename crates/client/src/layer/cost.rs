//! Computes the cost of a request.

use crate::identity::Parts;

/// The cost of a request in units: a constant, or a closure that takes the request.
///
/// ```
/// use quorate_client::identity::Parts;
/// use quorate_client::layer::RequestCost;
/// let by_method = |request: &Parts| if request.method == "GET" { 1 } else { 5 };
/// let (request, ()) = http::Request::post("/").body(()).unwrap().into_parts();
/// assert_eq!((2.cost(&request), by_method.cost(&request)), (2, 5));
/// ```
pub trait RequestCost: Send + Sync + 'static {
    /// Returns the cost, from 0 to 10^12 units. A cost of 0 is always granted and only reports the state of the limit.
    fn cost(&self, request: &Parts) -> u64;
}

impl RequestCost for u64 {
    fn cost(&self, _: &Parts) -> u64 {
        *self
    }
}

impl<F: Fn(&Parts) -> u64 + Send + Sync + 'static> RequestCost for F {
    fn cost(&self, request: &Parts) -> u64 {
        self(request)
    }
}
