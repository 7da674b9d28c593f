//! Turns the client's errors into the exceptions of `quorate._errors`.

use pyo3::prelude::*;
use quorate_client::{Error, ErrorKind};

/// The error behind an exception, from which a [`Responder`](crate::responses::Responder) builds a response.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Failure(pub(crate) Error);

/// The parts of an error that an exception has.
#[derive(Clone)]
pub(crate) struct Description {
    kind: ErrorKind,
    message: String,
    may_have_charged: bool,
}

impl Description {
    pub(crate) fn of(error: &Error) -> Description {
        Description { kind: error.kind(), message: error.to_string(), may_have_charged: error.may_have_charged() }
    }

    pub(crate) fn exception<'py>(&self, py: Python<'py>, source: Option<Failure>) -> PyResult<Bound<'py, PyAny>> {
        let Description { kind, message, may_have_charged } = self;
        let arguments = (message, kind.as_str(), may_have_charged, kind.is_unavailable(), source);
        py.import("quorate._errors")?.call_method1("from_native", arguments)
    }

    fn raise(&self, source: Option<Failure>) -> PyErr {
        Python::attach(|py| self.exception(py, source).map_or_else(|error| error, PyErr::from_value))
    }
}

pub(crate) fn raise(error: Error) -> PyErr {
    Description::of(&error).raise(Some(Failure(error)))
}

/// Returns the exception for a call that was rejected before anything was sent.
fn rejected(kind: ErrorKind, message: impl ToString) -> PyErr {
    Description { kind, message: message.to_string(), may_have_charged: false }.raise(None)
}

pub(crate) fn invalid(message: impl ToString) -> PyErr {
    rejected(ErrorKind::Invalid, message)
}

pub(crate) fn closed() -> PyErr {
    rejected(ErrorKind::Closed, "the client was closed; create a new client")
}
