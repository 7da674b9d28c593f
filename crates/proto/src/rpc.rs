//! The path and the message types of each unary RPC, for code that handles all of them in one function.

use std::marker::PhantomData;

/// A unary RPC with the request `Q` and the response `A`.
#[derive(Debug)]
pub struct Method<Q, A> {
    /// The HTTP path, such as `/quorate.v1.Admin/NodeRemove`.
    pub path: &'static str,
    messages: PhantomData<fn(Q) -> A>,
}

impl<Q, A> Method<Q, A> {
    const fn new(path: &'static str) -> Self {
        Method { path, messages: PhantomData }
    }
}

impl<Q, A> Clone for Method<Q, A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, A> Copy for Method<Q, A> {}

include!("generated/rpc.rs");
