//! `/log-level`: reads and changes the log level. With access control, reading needs the monitor role and changing the
//! admin role. [`LevelRequest`] has the rules that the node shares with the Redis gateway.

use annulus_auth::{Caller, Requirement};
use annulus_runtime::logging::{LEVEL_METHODS, LEVEL_PATH, LevelRequest};
use axum::Extension;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};

use super::{deny, refusal};

pub(super) async fn serve(Extension(caller): Extension<Caller>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let is_change = head.method == Method::PUT;
    let denial = if is_change {
        deny(&caller, LEVEL_PATH)
    } else {
        caller.check(LEVEL_PATH, Requirement::Monitor).err().map(|error| refusal(&error))
    };
    if let Some(denial) = denial {
        return denial;
    }
    let request = LevelRequest {
        method: head.method.as_str(),
        has_origin: head.headers.contains_key(header::ORIGIN),
        remote: caller.remote(),
        is_admin: caller.is_enforced() && caller.is_admin(),
    };
    match request.answer(body.into_data_stream()).await {
        Ok(level) => {
            if is_change {
                caller.action(LEVEL_PATH, format!("set the log level to {level}")).end(None);
            }
            format!("{level}\n").into_response()
        }
        Err((status, message)) => {
            let status = StatusCode::from_u16(status).expect("a refusal has a valid status");
            (status, [(header::ALLOW, LEVEL_METHODS)], format!("{message}\n")).into_response()
        }
    }
}
