# Completion of kubectl-px and kubectl-create-lease for zsh: source <(kubectl px completion zsh)
#
# The plugin answers `__complete WORDS` with one candidate per line, which may have a tab and a description. Its last line
# is :0 if the shell may offer file names, and :4 if not.
_kubectl_px() {
    local line files
    local -a found
    for line in "${(@f)$("${words[1]}" __complete "${(@)words[2,CURRENT]}" 2>/dev/null)}"; do
        case $line in
            :0) files=yes ;;
            :*) ;;
            # _describe wants NAME:DESCRIPTION, so escape all colons, and then turn the tab into
            # one.
            *) found+=("${${line//:/\\:}/$'\t'/:}") ;;
        esac
    done
    if (( ${#found} )); then
        _describe value found
    elif [[ -n $files ]]; then
        _files
    fi
}
compdef _kubectl_px kubectl-px kubectl-create-lease
