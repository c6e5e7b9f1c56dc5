/* Returns the lowest contrast ratio between any text and its background, and that text. WCAG 2.2, section 1.4.3, requires 4.5. */
const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
function toRgba(color) {
  canvas.clearRect(0, 0, 1, 1);
  canvas.fillStyle = color;
  canvas.fillRect(0, 0, 1, 1);
  const [red, green, blue, alpha] = canvas.getImageData(0, 0, 1, 1).data;
  return [red, green, blue, alpha / 255];
}
const composite = ([red, green, blue, alpha], background) => [red, green, blue].map((channel, at) => channel * alpha + background[at] * (1 - alpha));
const linear = channel => channel <= 0.04045 ? channel / 12.92 : ((channel + 0.055) / 1.055) ** 2.4;
const luminance = color => color.reduce((sum, channel, at) => sum + linear(channel / 255) * [0.2126, 0.7152, 0.0722][at], 0);

let lowest = [Infinity, ""];
const top = document.querySelector("dialog[open]") ?? document.body;
for (const element of top.querySelectorAll(":not(script, style)")) {
  const text = [...element.childNodes].filter(node => node.nodeType == Node.TEXT_NODE).map(node => node.data).join("").trim();
  if (!text || !element.checkVisibility({ opacityProperty: true })) continue;
  let background = [255, 255, 255], opacity = 1;
  const ancestorStyles = [];
  for (let at = element; at; at = at.parentElement) ancestorStyles.unshift(getComputedStyle(at));
  for (const style of ancestorStyles) {
    background = composite(toRgba(style.backgroundColor), background);
    opacity *= style.opacity;
  }
  const [red, green, blue, alpha] = toRgba(getComputedStyle(element)[element instanceof SVGElement ? "fill" : "color"]);
  const [light, dark] = [composite([red, green, blue, alpha * opacity], background), background].map(luminance).sort((a, b) => b - a);
  const ratio = (light + 0.05) / (dark + 0.05);
  if (ratio < lowest[0]) lowest = [ratio, text];
}
return lowest;
