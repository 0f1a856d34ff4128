// Builds elements, and updates the page to match them. Strings only ever become text nodes or
// attribute values, so nothing from a cluster can become markup.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);
const HANDLERS = [
  "onclick",
  "oninput",
  "onsubmit",
  "onkeydown",
  "onblur",
  "onpointermove",
  "onpointerleave",
];

/** An element. `selector` is a tag with classes, as in "td.number". Empty children are left out. */
export function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS(SVG, tag)
    : document.createElement(tag);
  if (attributes?.constructor !== Object) {
    children.unshift(attributes);
    attributes = {};
  }
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (name === "class") classes.push(value);
    else if (HANDLERS.includes(name)) element[name] = value;
    // The content security policy forbids the attribute, but not the object.
    else if (name === "style") for (const key in value) element.style.setProperty(key, value[key]);
    else element.setAttribute(name, value === true ? "" : value);
  }
  if (classes.length) element.setAttribute("class", classes.join(" "));
  element.append(...present(children));
  return element;
}

function present(children) {
  return children.flat(Infinity).filter((child) => child || child === 0);
}

/** Makes `parent` hold `children`. Elements stay where they can, and so do focus and selection. */
export function update(parent, children) {
  const [old, fresh] = [[...parent.childNodes], present([children])];
  fresh.forEach((node, at) => {
    if (!old[at]) parent.append(node);
    else if (old[at].nodeName !== node.nodeName) old[at].replaceWith(node);
    else if (node.nodeType === Node.ELEMENT_NODE) updateElement(old[at], node);
    else if (old[at].data !== node.data) old[at].data = node.data;
  });
  old.slice(fresh.length).forEach((node) => node.remove());
}

function updateElement(old, fresh) {
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  for (const name of HANDLERS) {
    if (old[name] !== fresh[name]) old[name] = fresh[name];
  }
  if (old.nodeName === "INPUT" && old.value !== fresh.value) old.value = fresh.value;
  update(old, [...fresh.childNodes]);
}
