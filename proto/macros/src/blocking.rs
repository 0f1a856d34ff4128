//! Generates the methods of `mneme_client::blocking` from those of the async client, so that each
//! signature and its documentation are written once.

use proc_macro2::{Group, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::{
    Attribute, Error, FnArg, ImplItem, ImplItemFn, ItemImpl, Meta, Pat, ReturnType, Visibility,
    parse_quote,
};

/// The async types that methods return, and that have a blocking type of the same name.
const HANDLES: [&str; 7] = [
    "Bundle",
    "BundleVersion",
    "Cache",
    "Engram",
    "Loader",
    "Scan",
    "Table",
];

/// The `impl` block of an async type, followed by that of the blocking type.
pub(crate) fn expand(mut block: ItemImpl) -> TokenStream {
    let mut generated = TokenStream::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item {
            generated.extend(blocking_method(method).unwrap_or_else(Error::into_compile_error));
        }
    }
    let name = &block.self_ty;
    quote!(#block impl crate::blocking::#name { #generated })
}

/// Strips `#[blocking(..)]` from an async client's method, and returns its blocking form, if any.
fn blocking_method(method: &mut ImplItemFn) -> syn::Result<TokenStream> {
    let is_option = |attribute: &mut Attribute| attribute.path().is_ident("blocking");
    let option = method.attrs.extract_if(.., is_option).next();
    let option: Option<Meta> = option.map(|option| option.parse_args()).transpose()?;
    let is = |word| option.as_ref().is_some_and(|o| o.path().is_ident(word));
    if is("skip") || !(is("hidden") || matches!(method.vis, Visibility::Public(_))) {
        return Ok(TokenStream::new());
    }

    let mut signature = method.sig.clone();
    let mut arguments = Vec::new();
    for input in &mut signature.inputs {
        match input {
            FnArg::Receiver(receiver) => receiver.mutability = None,
            FnArg::Typed(typed) => {
                let Pat::Ident(argument) = &mut *typed.pat else {
                    return Err(Error::new_spanned(typed, "give this argument a name"));
                };
                argument.mutability = None;
                arguments.push(argument.ident.clone());
            }
        }
    }
    let mut output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    let name = &signature.ident;
    let mut call = quote!(self.inner.#name(#(#arguments),*));
    let is_async = signature.asyncness.take().is_some();
    if is_async && !is("uninterrupted") && !output.to_string().starts_with("Result") {
        call = quote!(async { Ok(#call.await) });
        output = quote!(Result<#output, crate::ClientError>);
        signature.output = parse_quote!(-> #output);
    }
    let mut body = match &option {
        _ if is("same_body") => {
            let statements = &method.block.stmts;
            without_awaits(quote!(#(#statements)*))
        }
        Some(run) if is("busy_poll") || is("push") || is("uninterrupted") => {
            quote!(self.driver.#run(#call))
        }
        Some(other) if !is("hidden") => return Err(Error::new_spanned(other, "unknown option")),
        _ if is_async => quote!(self.driver.call(#call)),
        _ if output.to_string() == "Self" => quote!(Self { inner: #call, ..self }),
        _ => call,
    };
    let mut has_handles = false;
    let output = blocking_type(output, &mut has_handles);
    if has_handles {
        signature.output = parse_quote!(-> #output);
        body = quote!(crate::blocking::IntoBlocking::into_blocking(#body, &self.driver));
    }
    let attributes = shared_attributes(&method.attrs);
    let inline = is("same_body").then(|| quote!(#[inline]));
    let hidden = is("hidden").then(|| quote!(#[doc(hidden)]));
    Ok(quote!(#(#attributes)* #hidden #inline pub #signature { #body }))
}

/// Turns `self.f(..).await` into `self.f(..)`, and any other `self` into `self.inner`.
fn without_awaits(body: TokenStream) -> TokenStream {
    let tokens = Vec::from_iter(body);
    let is = |at: usize, word| matches!(tokens.get(at), Some(TokenTree::Ident(own)) if own == word);
    let convert = |(at, token): (usize, &TokenTree)| match token {
        TokenTree::Group(group) => {
            Group::new(group.delimiter(), without_awaits(group.stream())).into_token_stream()
        }
        _ if is(at, "await") || is(at + 1, "await") => TokenStream::new(),
        _ if is(at, "self") && !is(at + 5, "await") => quote!(#token.inner),
        _ => token.to_token_stream(),
    };
    tokens.iter().enumerate().map(convert).collect()
}

/// Replaces each of the [`HANDLES`] in a type by its blocking type.
fn blocking_type(tokens: TokenStream, has_handles: &mut bool) -> TokenStream {
    let replace = |token| match token {
        TokenTree::Ident(name) if HANDLES.iter().any(|handle| name == handle) => {
            *has_handles = true;
            quote!(crate::blocking::#name)
        }
        TokenTree::Group(group) => {
            let inner = blocking_type(group.stream(), has_handles);
            Group::new(group.delimiter(), inner).into_token_stream()
        }
        other => other.into(),
    };
    tokens.into_iter().map(replace).collect()
}

/// The attributes that both forms of a method have. Examples are left out, because they are async.
fn shared_attributes(attributes: &[Attribute]) -> impl Iterator<Item = &Attribute> {
    let mut is_example = false;
    attributes.iter().filter(move |attribute| {
        let is_fence = attribute.to_token_stream().to_string().contains("```");
        is_example ^= is_fence;
        let is = |name| attribute.path().is_ident(name);
        !is_fence && !is_example && (is("doc") || is("must_use") || is("deprecated"))
    })
}
