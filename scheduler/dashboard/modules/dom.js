// Virtual DOM. Views describe elements with `h`, and `patch` changes only what differs, so that a refresh keeps focus,
// selection, scroll positions and typed text. Strings only ever become text nodes or attribute values.

/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Props */
/** @typedef {{tag: string, props: Props, children: (VNode | string)[]}} VNode */
/** @typedef {VNode | string | number | false | null | undefined} Leaf */
/** @typedef {Leaf | ContentList} Content */
/** @typedef {Content[]} ContentList */

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);
/** Overrides of the text direction, with which a name could pose as another one. */
const BIDI_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;

/** @type {WeakMap<Node, {key: string, props: Props}>} */
const rendered = new WeakMap();
/** Only objects from `h` become elements, whatever a JSON value looks like. */
const described = new WeakSet();

/**
 * Describes an element. The prop `key` identifies it among its siblings, `on…` sets a handler and `--…` a CSS variable.
 * @param {string} selector A tag with optional classes, such as `p.muted`.
 * @param {Props} props
 * @param {Content[]} children
 * @returns {VNode}
 */
export function h(selector, props = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const className = [...classes, props.class].filter(Boolean).join(" ") || null;
  const node = { tag, props: { key: selector, ...props, class: className }, children: flatten(children) };
  described.add(node);
  return node;
}

/** @param {Content} content @returns {(VNode | string)[]} */
export function flatten(content) {
  if (Array.isArray(content)) return content.flatMap(flatten);
  if (content == null || content === false || content === "") return [];
  if (typeof content === "object") return [described.has(content) ? content : JSON.stringify(content)];
  return [String(content).replace(BIDI_CONTROLS, "\ufffd")];
}

/** Makes the children of `parent` match `content`. @param {Element} parent @param {Content} content */
export function patch(parent, content) {
  const selection = getSelection();
  patchChildren(parent, flatten(content), selection?.type === "Range" ? selection.getRangeAt(0) : null);
}

/** @param {Element} parent @param {(VNode | string)[]} children @param {Range | null} selected */
function patchChildren(parent, children, selected) {
  const unused = new Map([...parent.childNodes].map((node) => [rendered.get(node)?.key ?? node, node]));
  const occurrences = new Map();
  const nodes = children.map((child) => {
    const name = typeof child === "string" ? "" : `${child.tag} ${child.props.key}`;
    occurrences.set(name, (occurrences.get(name) ?? 0) + 1);
    const key = `${name} ${occurrences.get(name)}`;
    const node = unused.get(key) ?? createNode(child);
    unused.delete(key);
    if (typeof child !== "string") {
      patchChildren(/** @type {Element} */ (node), child.children, selected);
      patchProps(/** @type {HTMLElement} */ (node), child.props);
    } else if (node.nodeValue !== child && !selected?.intersectsNode(node)) {
      node.nodeValue = child;
    }
    rendered.set(node, { key, props: typeof child === "string" ? {} : child.props });
    return node;
  });
  for (const node of unused.values()) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    // Moving a node drops its focus and selection, so its siblings move around it instead.
    const isPinned = () => node.contains(document.activeElement) || selected?.intersectsNode(node);
    const isAhead = () => next && next.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING;
    if (node === next || (isPinned() && isAhead())) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {VNode | string} child @returns {ChildNode} */
function createNode(child) {
  if (typeof child === "string") return document.createTextNode(child);
  const { tag } = child;
  return SVG_TAGS.has(tag) ? document.createElementNS(SVG_NAMESPACE, tag) : document.createElement(tag);
}

/** @param {HTMLElement} element @param {Props} props */
function patchProps(element, props) {
  const previous = rendered.get(element)?.props ?? {};
  for (const name of Object.keys({ ...previous, ...props })) {
    const value = props[name];
    if (name === "key" || value === previous[name]) continue;
    // Assigning what the user has just typed would interrupt an input method.
    if (name === "value" && element === document.activeElement && value === Reflect.get(element, name)) continue;
    if (name.startsWith("on") || name === "value") Reflect.set(element, name, value ?? null);
    else if (name.startsWith("--")) element.style.setProperty(name, String(value ?? ""));
    else if (value == null || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : String(value));
  }
}

/** @type {() => void} */
let renderRoot = () => {};
let isScheduled = false;

/** Sets the function that renders the whole application. @param {() => void} render */
export function mount(render) {
  renderRoot = render;
  render();
}

/** Renders the application again, once for all changes of the current event. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  queueMicrotask(() => {
    isScheduled = false;
    renderRoot();
  });
}
