// Leads a link to a heading of the Python API that has moved to its new place. An empty anchor marks the old place, and
// the link after it names the new one. Sphinx and Markdown spell anchors differently, so only letters and digits count.
function followMovedAnchor() {
  const letters = (text) => text.toLowerCase().replace(/[^a-z0-9]/g, "");
  const wanted = letters(location.hash);
  if (!wanted || !location.pathname.includes("/python/")) return;
  const found = document.getElementById(location.hash.slice(1)) ??
    [...document.querySelectorAll("article [id]")].find((each) => letters(each.id) === wanted);
  let link = found?.matches("a:not([href])") ? found : null;
  while (link && !link.href) link = link.nextElementSibling;
  if (link) {
    const isMember = found.previousElementSibling?.matches("a:not([href])"); // the class's page knows where that is
    location.replace(isMember ? link.href.split("#")[0] + location.hash : link.href);
  } else {
    found?.scrollIntoView();
  }
}

addEventListener("DOMContentLoaded", followMovedAnchor);
addEventListener("hashchange", followMovedAnchor);
