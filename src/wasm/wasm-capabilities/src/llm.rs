//! Spin's LLM interface, forwarded to a server with OpenAI's API.

use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

use http::{Request, StatusCode, header};
use pod_annotations::{LLM, LLM_MODELS};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use url::Url;
use wasmtime::component::Linker;

use self::bindings::fermyon::spin::llm::{
    self, EmbeddingsResult, EmbeddingsUsage, Error, InferencingParams, InferencingResult, InferencingUsage,
};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host, Outcome,
    charge::Charge, configured,
};

mod bindings {
    wasmtime::component::bindgen!({ path: "wit/llm", world: "imports", imports: { default: async | trappable } });
}

const TOKEN_VARIABLE: &str = "OPENAI_API_KEY";

const CHAT: &str = "chat/completions";
/// Parts of the response to a parameter that a reasoning model rejects. Gateways often forward only the message.
const REASONING_ERRORS: &[&str] = &["unsupported_parameter", "unsupported_value", "max_completion_tokens"];

const TIMEOUT: Duration = Duration::from_secs(600);
const BODY_BYTES_MAX: usize = 16 << 20;
const ERROR_BYTES_MAX: usize = 512;
/// Spin's defaults.
const PARAMS_DEFAULT: InferencingParams = InferencingParams {
    max_tokens: 100,
    repeat_penalty: 1.1,
    repeat_penalty_last_n_token_count: 64,
    temperature: 0.8,
    top_k: 40,
    top_p: 0.9,
};

pub(crate) struct Llm {
    host: Arc<dyn Host>,
    /// `None` is an error only for a call, because SDKs import the interface whether it is used or not.
    base_url: Option<Url>,
    token: String,
    aliases: BTreeMap<String, String>,
    /// A Spin component's `ai_models`. Other components may use any model.
    allowed_models: Option<Vec<String>>,
}

#[derive(Debug, thiserror::Error)]
enum InvalidSetting {
    #[error("expected an http or https URL")]
    Url,
    #[error("expected a list of NAME=NAME")]
    Aliases,
}

#[derive(Deserialize)]
struct Completion {
    choices: Vec<Choice>,
    #[serde(default)]
    usage: Usage,
}

#[derive(Deserialize)]
struct Choice {
    message: ChatMessage,
    finish_reason: Option<String>,
}

#[derive(Deserialize)]
struct ChatMessage {
    content: Option<String>,
}

#[derive(Deserialize)]
struct Embeddings {
    data: Vec<Embedding>,
    #[serde(default)]
    usage: Usage,
}

#[derive(Deserialize)]
struct Embedding {
    #[serde(default)]
    index: usize,
    embedding: Vec<f32>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Usage {
    prompt_tokens: u32,
    completion_tokens: u32,
}

impl Capability for Llm {
    const INTERFACES: &[&str] = &["fermyon:spin/llm", "fermyon:spin/llm@2.0.0"];

    type InstanceState = ();

    /// Both versions have the same types.
    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        for name in Self::INTERFACES {
            llm::add_to_linker_instance::<T, HasCapabilities>(&mut linker.instance(name)?, T::capabilities)?;
        }
        Ok(())
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        let parse = |url: &str| {
            Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https")).ok_or(InvalidSetting::Url)
        };
        let (base_url, token) = match context.spin.and_then(|spin| spin.runtime_config.llm.as_ref()) {
            Some(server) => {
                let mut url =
                    parse(&server.url).map_err(|error| ConfigError::runtime_config("llm_compute".to_owned(), error))?;
                url.set_path("/v1");
                (Some(url), server.auth_token.as_str())
            }
            None => {
                let url = context.annotations.get(LLM.key).map(|url| parse(url)).transpose();
                let url = url.map_err(|error| ConfigError::annotation(LLM.key, error))?;
                (url, context.env_var(TOKEN_VARIABLE).unwrap_or_default())
            }
        };

        let mut aliases = BTreeMap::new();
        for pair in context.annotations.get(LLM_MODELS.key).into_iter().flat_map(|list| list.split(',')) {
            let (name, model) =
                pair.split_once('=').ok_or_else(|| ConfigError::annotation(LLM_MODELS.key, InvalidSetting::Aliases))?;
            aliases.insert(name.trim().to_owned(), model.trim().to_owned());
        }

        let allowed_models = context.spin.map(|spin| spin.ai_models.clone());
        Ok(Self { host: host.clone(), base_url, token: token.trim().to_owned(), aliases, allowed_models })
    }
}

impl Llm {
    async fn infer(&self, model: &str, prompt: String, params: InferencingParams) -> Result<InferencingResult, Error> {
        let mut request = json!({
            "messages": [{"role": "user", "content": prompt}],
            "max_tokens": params.max_tokens,
            "temperature": params.temperature,
            "top_p": params.top_p,
        });
        drop(prompt);
        // OpenAI's API has no `top-k` or repeat penalty, and rejects unknown fields. They are therefore sent, as
        // llama.cpp names them, only if the guest has changed them.
        let sampling = |params: InferencingParams| {
            [
                ("temperature", json!(params.temperature)),
                ("top_p", json!(params.top_p)),
                ("top_k", json!(params.top_k)),
                ("repeat_penalty", json!(params.repeat_penalty)),
                ("repeat_last_n", json!(params.repeat_penalty_last_n_token_count)),
            ]
        };
        let mut changed = Vec::new();
        for (name, value) in sampling(params).into_iter().filter(|field| !sampling(PARAMS_DEFAULT).contains(field)) {
            request[name] = value;
            changed.push(name);
        }

        // OpenAI's reasoning models reject `max_tokens` and the sampling parameters. Their form is not the default,
        // because an older server would ignore `max_completion_tokens` and generate without a limit.
        let mut result = self.call::<Completion>(CHAT, model, &mut request).await;
        if matches!(&result, Err(Error::InvalidInput(body)) if REASONING_ERRORS.iter().any(|text| body.contains(text)))
        {
            request = json!({"messages": request["messages"].take(), "max_completion_tokens": params.max_tokens});
            result = self.call(CHAT, model, &mut request).await;
            if result.is_ok() && !changed.is_empty() {
                self.host.log(&format!("llm: ignored {}, which the model does not support", changed.join(", ")));
            }
        }

        let Completion { choices, usage } = result?;
        let choice = choices.into_iter().next().ok_or_else(|| failure("the response has no choices"))?;
        let text = choice.message.content.unwrap_or_default();
        if text.is_empty() && choice.finish_reason.as_deref() == Some("length") {
            self.host.log("llm: the model reached max-tokens before it produced text; reasoning counts against it");
        }

        let usage = InferencingUsage {
            prompt_token_count: usage.prompt_tokens,
            generated_token_count: usage.completion_tokens,
        };
        Ok(InferencingResult { text, usage })
    }

    async fn embed(&self, model: &str, texts: Vec<String>) -> Result<EmbeddingsResult, Error> {
        let mut request = json!({"input": texts});
        drop(texts);
        let Embeddings { mut data, usage } = self.call("embeddings", model, &mut request).await?;
        data.sort_by_key(|item| item.index);

        let embeddings = data.into_iter().map(|item| item.embedding).collect();
        Ok(EmbeddingsResult { embeddings, usage: EmbeddingsUsage { prompt_token_count: usage.prompt_tokens } })
    }

    async fn call<R: DeserializeOwned>(&self, operation: &str, model: &str, body: &mut Value) -> Result<R, Error> {
        if self.allowed_models.as_ref().is_some_and(|allowed| !allowed.iter().any(|allowed| allowed == model)) {
            return Err(Error::InvalidInput("the model is not in the component's ai_models".to_owned()));
        }
        let Some(base_url) = &self.base_url else {
            return Err(failure(format_args!("none is configured; set the Pod annotation {LLM}")));
        };

        let model = self.aliases.get(model).map_or(model, String::as_str);
        body["model"] = model.into();
        let body = body.to_string();
        let _charge = Charge::of(&self.host, body.len() * 2).map_err(failure)?;

        let mut url = base_url.clone();
        url.set_path(&format!("{}/{operation}", base_url.path().trim_end_matches('/')));
        let mut request = Request::post(url.as_str()).header(header::CONTENT_TYPE, "application/json");
        if !self.token.is_empty() {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", self.token));
        }

        let fetch = self.host.fetch(request.body(body.into()).map_err(failure)?, BODY_BYTES_MAX);
        let fetch = telemetry::in_span(&format!("llm {operation}"), &[("gen_ai.request.model", model)], fetch);
        let response = tokio::time::timeout(TIMEOUT, fetch).await.map_err(failure)?.map_err(failure)?;
        if response.status().is_success() {
            return serde_json::from_slice(response.body())
                .map_err(|error| failure(format_args!("invalid response: {error}")));
        }

        let text = String::from_utf8_lossy(&response.body()[..response.body().len().min(ERROR_BYTES_MAX)]);
        let message = format!("{}: {}", response.status(), text.trim());
        Err(match response.status() {
            StatusCode::NOT_FOUND => {
                // This error has no message for the guest.
                self.host.log(&format!("llm: {message}; the Pod annotation {LLM_MODELS} renames models"));
                Error::ModelNotSupported
            }
            StatusCode::BAD_REQUEST => Error::InvalidInput(message),
            _ => failure(message),
        })
    }
}

fn failure(cause: impl Display) -> Error {
    Error::RuntimeError(format!("failed to query the LLM server: {cause}"))
}

impl llm::Host for CapabilitiesCtxView<'_> {
    async fn infer(
        &mut self,
        model: String,
        prompt: String,
        params: Option<InferencingParams>,
    ) -> Outcome<InferencingResult, Error> {
        Ok(configured(&self.state.container.llm)?.infer(&model, prompt, params.unwrap_or(PARAMS_DEFAULT)).await)
    }

    async fn generate_embeddings(&mut self, model: String, texts: Vec<String>) -> Outcome<EmbeddingsResult, Error> {
        Ok(configured(&self.state.container.llm)?.embed(&model, texts).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestContainer;

    const COMPLETION: &str = r#"{"choices": [{"message": {"content": "hi"}}]}"#;

    /// Returns the text, the requests and the log of an inference whose first request gets `error`.
    async fn infer(error: &'static str, params: InferencingParams) -> (Option<String>, Vec<Value>, Vec<String>) {
        let container = TestContainer::new().annotation(LLM.key, "http://models/v1");
        container.host.responses.lock().extend([(400, error), (200, COMPLETION)]);
        let llm = Llm::configure(&container.context(), &container.dyn_host()).expect("valid settings");
        let text = llm.infer("m", "hello".to_owned(), params).await.ok().map(|result| result.text);

        let requests = container.host.requests.lock();
        let bodies = requests.iter().map(|request| serde_json::from_slice(request.body()).expect("JSON")).collect();
        let log = container.host.log.lock().clone();
        (text, bodies, log)
    }

    #[tokio::test]
    async fn reasoning_model_gets_max_completion_tokens_and_no_sampling_parameters() {
        let error = r#"{"error": {"param": "max_tokens", "code": "unsupported_parameter"}}"#;
        let (text, requests, log) = infer(error, InferencingParams { temperature: 0.0, ..PARAMS_DEFAULT }).await;

        assert_eq!(text.as_deref(), Some("hi"));
        assert_eq!(requests[0]["max_tokens"], 100);
        let messages = &requests[0]["messages"];
        assert_eq!(requests[1], json!({"model": "m", "messages": messages, "max_completion_tokens": 100}));
        assert_eq!(log, ["llm: ignored temperature, which the model does not support"]);
    }

    #[tokio::test]
    async fn other_invalid_request_is_not_retried() {
        let (text, requests, _) = infer("max_tokens is too large", PARAMS_DEFAULT).await;

        assert_eq!((text, requests.len()), (None, 1));
    }
}
