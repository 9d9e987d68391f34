// Builds and updates the elements of the page. Strings only ever become text nodes and attribute values, never HTML.

/** Describes an element. It costs little, so that a filter can read the text of rows that are not on the page. */
class Tag {
  constructor(selector, attributes, children) {
    this.selector = selector;
    this.attributes = attributes;
    this.children = children;
  }
}

/**
 * Describes an element, as in `h("td.number", {title}, child, …)`. The selector has the tag and the classes, and begins
 * with `svg:` for an element of SVG. The attributes are optional. Children may be nested lists, and null and false are
 * left out.
 */
export function h(selector, ...children) {
  const hasAttributes = children[0]?.constructor === Object;
  return hasAttributes ? new Tag(selector, children[0], children.slice(1)) : new Tag(selector, {}, children);
}

const isPresent = (value) => value !== null && value !== undefined && value !== false;

/** Returns each text that this content would show. */
export function textsOf(content, texts = []) {
  if (content instanceof Tag) return textsOf(content.children, texts);
  if (Array.isArray(content)) content.forEach((child) => textsOf(child, texts));
  else if (isPresent(content)) texts.push(String(content));
  return texts;
}

function build({ selector, attributes, children }) {
  const [tag, ...classes] = selector.split(".");
  const element = tag.startsWith("svg:")
    ? document.createElementNS("http://www.w3.org/2000/svg", tag.slice(4))
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  if (!classes.length) element.removeAttribute("class");
  for (const [name, value] of Object.entries(attributes)) {
    if (isPresent(value)) element.setAttribute(name, value);
  }
  const content = children.flat(Infinity).filter(isPresent);
  element.append(...content.map((child) => (child instanceof Tag ? build(child) : child)));
  return element;
}

/** Gives `parent` this content and changes only what differs, so that focus, selection and scrolling survive. */
export function show(parent, ...content) {
  patchChildren(parent, build(h("div", content)));
}

/** Makes the children of `old` equal to those of `wanted`, and reuses every node that it can. */
function patchChildren(old, wanted) {
  const nodes = [...wanted.childNodes];
  const key = (node) => node.dataset?.key;
  const keys = new Set(nodes.map(key));
  // An element with the attribute `data-key`, such as a row, stays the same element when others come and go. First
  // remove those whose key is no longer wanted.
  for (const node of [...old.childNodes]) {
    if (key(node) && !keys.has(key(node))) node.remove();
  }
  nodes.forEach((node, index) => {
    const current = old.childNodes[index] ?? null;
    if (current?.nodeName === node.nodeName && key(current) === key(node)) return patch(current, node);
    // The wanted node may already exist further down. If so, it is updated and moved here.
    const moved = key(node) && [...old.childNodes].slice(index).find((other) => key(other) === key(node));
    if (moved) patch(moved, node);
    if (current && !key(current) && !key(node)) current.replaceWith(node);
    else old.insertBefore(moved || node, current);
  });
  while (old.childNodes.length > nodes.length) old.lastChild.remove();
}

/** Gives the node `old` the text, attributes and children of `wanted`. */
function patch(old, wanted) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  // What the user has typed stays, unless a link or the Back button has set another value.
  for (const property of ["value", "checked"]) {
    const isChanged = old.getAttribute(property) !== wanted.getAttribute(property);
    if (old.nodeName === "INPUT" && isChanged && old[property] !== wanted[property]) old[property] = wanted[property];
  }
  // What the user has opened stays open.
  if (old.nodeName === "DETAILS") wanted.open = old.open;
  for (const name of old.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patchChildren(old, wanted);
}
